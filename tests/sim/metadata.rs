//! A single node with several drives, whose metadata suffers: power cuts, hung and unplugged drives, a damaged, lost or
//! outdated store, lost rows, an outdated log, and the loss of the whole data directory.
//!
//! Clients write all the time, and one of them shares blobs. No acknowledged write may be lost. The drives must prove
//! that whenever they have been healthy for a while, and must never claim it wrongly.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine::io::sim::control::{self, Attachment};
use engine::io::sim::{Fault, Random};
use engine::io::{now, sleep, spawn, timeout};
use engine::limits::DISK_TIMEOUT;
use hamster_node::admin::api::{JobAction, JobRequest, ProgressState, Scrub};
use raft::offline::{
    self, DriveMetadata, DriveSurvey, LogTip, RecoveryParams, Sources, TimelineHistory,
};
use raft::state::key;
use raft::state::kv::{Batch, Kv, MemoryKv};

use crate::check::{census, each_row, owners, placement, run_in_process};
use crate::client::{Client, Request};
use crate::machine::{Directory, Machine};
use crate::report::Report;
use crate::workload::{BUCKET, Shared, Tenants, Worker};
use crate::{cluster, disasters, drive, operator, teardown};

const CLIENTS: usize = 3;
const KEYS_PER_CLIENT: usize = 8;
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(120);
/// The moments at which a fault does the most harm.
const MOMENTS: [&str; 5] = [
    "checkpoint-begun",
    "checkpoint-written",
    "store-rebuilt",
    "metadata-copy-given-up",
    crate::reach::ACKNOWLEDGED,
];

/// Whether a seed runs this scenario.
pub fn is_chosen(seed: u64) -> bool {
    seed % 16 == 7
}

struct Run {
    machine: Rc<Machine>,
    /// The values that each key may have: the last acknowledged one, and those of later writes without an answer.
    /// `None` stands for an absent key.
    ledger: RefCell<BTreeMap<String, BTreeSet<Option<u64>>>>,
    is_writing: Cell<bool>,
}

/// Runs a scenario in the current world.
pub async fn run() -> Report {
    let mut random = control::random();
    let mut setup = cluster::choose(&mut random);
    setup.snapshot_every = 20;
    let run = Rc::new(Run {
        machine: Rc::new(Machine::with_drives(setup, 1, 3 + random.index(3) as u16)),
        ledger: RefCell::default(),
        is_writing: Cell::new(false),
    });
    control::set_rates(run.machine.id, cluster::delays(&mut random));
    for drive in run.machine.drives() {
        control::set_rates(drive.disk, cluster::delays(&mut random));
    }
    let mut report = Report::default();
    let shared = Rc::new(Shared::new(vec![run.machine.address()], Vec::new(), 0));
    report.verify(rounds(&run, &shared, &mut random).await);
    report.add(&shared.history.borrow());
    report
}

async fn rounds(run: &Rc<Run>, shared: &Rc<Shared>, random: &mut Random) -> Result<(), String> {
    let machine = &run.machine;
    machine.start();
    for _ in 0..8 {
        wait_for_copies(machine).await?;
        run.is_writing.set(true);
        shared.stop.set(false);
        let mut clients: Vec<_> = (0..CLIENTS)
            .map(|number| spawn(write(run.clone(), number)))
            .collect();
        clients.push(spawn(
            Tenants::of_one_node(shared, machine).share_blobs(usize::MAX),
        ));
        if random.one_in(3) {
            disasters::inject(machine, random).await?;
        } else {
            inject(machine, random).await?;
        }
        run.is_writing.set(false);
        shared.stop.set(true);
        for client in clients {
            client.await;
        }
        wait_for_copies(machine).await?;
        if random.one_in(4) {
            lose_row_and_scrub(machine, random).await?;
        }
        read_all(run).await?;
        Worker::new(shared.clone(), 0, control::random())
            .check_owners()
            .await;
        census::check(&machine.kv())?;
        owners::check(&machine.kv())?;
    }
    Ok(())
}

/// Injects one fault, and leaves the node running. The node has just had all its copies.
async fn inject(machine: &Machine, random: &mut Random) -> Result<(), String> {
    let earlier = machine.directory();
    let earlier_rows = machine.kv().fork();
    wait_for_a_moment(random).await;
    let drive = machine.drives()[random.index(2)].clone();
    match random.index(6) {
        0 => {
            control::record_fault(Fault::Crash, "the store is damaged");
            machine.kv().damage();
            wait_for_a_moment(random).await;
            if random.one_in(2) {
                return Ok(());
            }
            machine.power_off(random);
        }
        1 => {
            control::record_fault(Fault::Crash, "the store is lost or outdated");
            machine.power_off(random);
            machine.set_kv(if random.one_in(2) {
                earlier_rows
            } else {
                MemoryKv::new()
            });
            machine.start();
            wait_for_a_moment(random).await;
            machine.power_off(random);
        }
        2 | 3 => {
            let is_hung = random.one_in(2);
            let awaits_the_move = is_hung && random.one_in(2);
            let mut duration = Duration::from_millis(random.between(300, 6000));
            if awaits_the_move {
                duration += 2 * DISK_TIMEOUT;
            }
            let end = now() + duration;
            if is_hung {
                control::hang_disk(drive.disk, duration);
            } else {
                drive.detach(Attachment::Unplugged);
            }
            if awaits_the_move {
                let _ = timeout(duration, control::reached("metadata-copy-given-up")).await;
            }
            let _ = timeout(duration, wait_for_a_moment(random)).await;
            machine.power_off(random);
            sleep(end - now().min(end)).await;
            if !is_hung {
                drive.attach();
            }
            // Two disks have failed, so the drives may be in doubt. The data directory then comes back.
            let _doubt = restore(machine, random).await?;
        }
        _ => {
            machine.power_off(random);
            if random.one_in(2) {
                control::record_fault(Fault::Crash, "the data directory is an older copy");
                machine.install(earlier);
                machine.start();
                if wait_for_copies(machine).await.is_ok() {
                    return Ok(());
                }
                machine.power_off(random);
            }
            if let Some(doubt) = restore(machine, random).await? {
                return Err(format!(
                    "healthy drives cannot replace the data directory: {doubt}"
                ));
            }
        }
    }
    machine.start();
    Ok(())
}

/// Waits for a random time, mostly until a fault would do the most harm.
pub async fn wait_for_a_moment(random: &mut Random) {
    let longest = Duration::from_millis(random.between(1, 3000));
    if random.one_in(3) {
        sleep(longest).await;
    }
    let _ = timeout(
        longest,
        control::reached(MOMENTS[random.index(MOMENTS.len())]),
    )
    .await;
    sleep(Duration::from_micros(
        random.below(20_000) * random.below(2),
    ))
    .await;
}

/// Replaces the data directory of a stopped node from its drives, as a start does. Returns the doubt that prevents it.
pub async fn restore(machine: &Machine, random: &mut Random) -> Result<Option<String>, String> {
    restore_without_mirror(machine, random, None).await
}

/// Like [`restore`], while a drive is absent. `absent_last_index` is the last entry of that drive's mirror, if it has
/// one.
///
/// That mirror may end with a batch that no other disk has, and that was therefore never acknowledged. A real node
/// cannot know this. It refuses the returning drive until an operator has chosen one of the two timelines. Simulated
/// nodes skip that check, so this function makes the operator's choice, which is the restored timeline.
pub async fn restore_without_mirror(
    machine: &Machine,
    random: &mut Random,
    absent_last_index: Option<u64>,
) -> Result<Option<String>, String> {
    control::record_fault(Fault::Crash, "the data directory is lost");
    let drives = machine.drives().into_iter();
    let paths: BTreeMap<u32, _> = drives
        .map(|drive| (drive.id.number().into(), drive::path(drive.id)))
        .collect();
    let kv = Arc::new(MemoryKv::new());
    let target = kv.clone();
    let timeline = random.number().max(1);
    let salvage = async move {
        let mut survey = DriveSurvey::default();
        for (number, path) in paths {
            if let Ok(Ok(metadata)) =
                timeout(DISK_TIMEOUT, DriveMetadata::read(number, &path)).await
            {
                survey.drives.push(metadata);
            }
        }

        let manifest = survey.manifest().cloned().unwrap_or_default();
        let mirrors = survey
            .mirrors()
            .filter(|mirror| mirror.tip.history.timeline == manifest.timeline);
        let sources = Sources {
            directories: mirrors.map(|mirror| mirror.path.clone()).collect(),
            master_keys: crate::operator::both_keys(),
            ..Sources::default()
        };
        let findings = offline::salvage(sources, &target).await?;

        // A mirror may be on a branch that no manifest names yet.
        let tips = survey
            .tips()
            .filter(|tip| tip.history.timeline == manifest.timeline);
        let head = tips
            .max_by_key(|tip| tip.committed_index)
            .unwrap_or_default();
        let tip = LogTip::new(head.history, findings.last_index, findings.last_index);
        let loss = survey.possible_data_loss(&tip, &findings);

        let mut seen = Vec::from_iter(survey.tips());
        if let Some(last_index) = absent_last_index
            && last_index > tip.last_index
        {
            seen.push(LogTip::new(tip.history.clone(), last_index, tip.last_index));
        }
        let history = tip.history_after_recovery(timeline, &seen);
        Ok((loss.map(|loss| loss.to_string()), manifest.epoch, history))
    };
    let (doubt, epoch_of_drives, history) = offline_step(machine, salvage).await?;
    if doubt.is_some() {
        return Ok(doubt);
    }
    machine.install(Directory::empty(machine.setup));
    machine.set_kv(kv.fork());
    let mut identity = machine.identity();
    identity.record.timeline = timeline;
    machine.set_identity(identity);
    let params = RecoveryParams {
        is_lossless: true,
        epoch_of_drives,
        keeps_orphans_until_ms: 0,
    };
    recreate_group(machine, params, history).await?;
    Ok(None)
}

/// Makes a stopped node without a log the only voter.
pub async fn recreate_group(
    machine: &Machine,
    params: RecoveryParams,
    history: TimelineHistory,
) -> Result<(), String> {
    let config = machine.group().wal;
    let kv = machine.kv();
    let mut members = placement::members(&kv).into_iter();
    let own = members
        .find(|member| member.number == machine.number)
        .ok_or("the survivor is no member")?;
    offline_step(machine, async move {
        offline::recreate_group(&config, &*kv, &own, params, &history).await
    })
    .await
}

/// Runs a step of a recovery on a stopped node.
pub async fn offline_step<T: 'static>(
    machine: &Machine,
    step: impl Future<Output = raft::Result<T>> + 'static,
) -> Result<T, String> {
    let result = run_in_process(machine, step)
        .await
        .ok_or("the recovery ends its process")?;
    result.map_err(|error| format!("the recovery fails: {error}"))
}

/// Silently deletes one of the rows that begin with `prefix`, and returns its key.
pub fn lose_row(
    machine: &Machine,
    prefix: &[u8],
    random: &mut Random,
) -> Result<Option<Vec<u8>>, String> {
    let kv = machine.kv();
    let mut keys = Vec::new();
    each_row(&kv, |key, _| {
        keys.extend(key.starts_with(prefix).then(|| key.to_vec()));
        Ok(())
    })?;
    if keys.is_empty() {
        return Ok(None);
    }
    let key = keys.swap_remove(random.index(keys.len()));
    control::record_fault(
        Fault::Crash,
        &format!(
            "member {} loses the row {}",
            machine.number,
            key.escape_ascii()
        ),
    );
    let mut batch = Batch::default();
    batch.delete(&key[..]);
    kv.write(batch).map_err(|error| error.to_string())?;
    Ok(Some(key))
}

async fn lose_row_and_scrub(machine: &Machine, random: &mut Random) -> Result<(), String> {
    // Nothing notices the loss before the check, so no inventory or repair may be under way.
    teardown::calm_down(machine).await?;
    sleep(Duration::from_secs(20)).await;
    let tag = [key::TAG_VERSION, key::TAG_INDEX][random.index(2)];
    lose_row(machine, &[tag], random)?;
    scrub(machine).await
}

/// Scrubs a single node to the end.
pub async fn scrub(machine: &Machine) -> Result<(), String> {
    let mut action = JobAction::Start;
    let began = now();
    while began.elapsed() < CONVERGE_TIMEOUT {
        let request = JobRequest {
            action,
            confirmed: false,
        };
        if let Ok(report) = operator::call::<Scrub>(machine, &request).await {
            if report.progress.state == ProgressState::Done {
                return Ok(());
            }
            action = JobAction::Show;
        }
        sleep(Duration::from_millis(500)).await;
    }
    Err("liveness: the scrub does not end".to_owned())
}

/// Waits until the node serves, and has had all its copies for longer than its reports lag.
pub async fn wait_for_copies(machine: &Machine) -> Result<(), String> {
    let began = now();
    let mut lacked_at = began;
    while lacked_at.elapsed() < Duration::from_millis(2500) {
        if !control::is_running(machine.id) || began.elapsed() > CONVERGE_TIMEOUT {
            let exit = control::exit_message(machine.id);
            return Err(format!(
                "liveness: the node does not serve with all its copies: {exit:?}"
            ));
        }
        let stats = machine
            .registry()
            .map(|registry| registry.raft().durability)
            .unwrap_or_default();
        if !machine.is_ready() || stats.copies.len() < stats.wanted_copies.max(1) {
            lacked_at = now();
        }
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Returns the status and the body of the answer, if there is one.
pub async fn call(machine: &Machine, request: Request) -> Option<(u16, String)> {
    let mut client = Client::new(vec![machine.address()], control::random());
    let exchange = async {
        client.connect().await.then_some(())?;
        client.send(&[request]).await;
        client.receive().await.ok()
    };
    let response = timeout(Duration::from_secs(8), exchange).await.ok()??;
    Some((response.status, response.text()))
}

/// Writes and deletes the keys of one client.
async fn write(run: Rc<Run>, number: usize) {
    let mut random = control::random();
    while run.is_writing.get() {
        let path = format!("/{BUCKET}/{number}-{}", random.index(KEYS_PER_CLIENT));
        let value = (!random.one_in(5)).then(|| random.number());
        let mut request = Request::new("DELETE", path.clone());
        if let Some(value) = value {
            request = Request::new("PUT", path.clone());
            request.body = value.to_string().into_bytes().into();
        }
        // Writes that cannot succeed would only blur the ledger.
        if run.machine.is_ready() {
            let is_acknowledged = matches!(call(&run.machine, request).await, Some((200 | 204, _)));
            let mut ledger = run.ledger.borrow_mut();
            let values = ledger.entry(path).or_insert_with(|| BTreeSet::from([None]));
            if is_acknowledged {
                values.clear();
                control::reach(crate::reach::ACKNOWLEDGED);
            }
            values.insert(value);
        }
        sleep(Duration::from_millis(random.below(150))).await;
    }
}

async fn read_all(run: &Run) -> Result<(), String> {
    let ledger = run.ledger.borrow().clone();
    for (path, values) in ledger {
        let began = now();
        let found = loop {
            match call(&run.machine, Request::new("GET", path.clone())).await {
                Some((200, body)) => break Some(body.parse().unwrap_or(0)),
                Some((404, _)) => break None,
                other if began.elapsed() > CONVERGE_TIMEOUT => {
                    return Err(format!("{path} cannot be read: {other:?}"));
                }
                _ => sleep(Duration::from_secs(1)).await,
            }
        };
        if !values.contains(&found) {
            return Err(format!(
                "an acknowledged write is lost: {path} has {found:?}, not one of {values:?}"
            ));
        }
    }
    Ok(())
}
