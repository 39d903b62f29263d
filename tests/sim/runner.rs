//! The simulator's command line: runs many seeds in parallel and prints a summary, or runs one seed with its trace.

use std::any::Any;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io::Write;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::{Command, ExitCode, Output};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clap::Parser;
use engine::io::sim::Fault;
use engine::io::sim::control::{self, Summary, Trace};

use crate::check::availability::Required;
use crate::check::{linearizability, responses};
use crate::report::Report;
use crate::scenario::{self, STEPS_MAX};
use crate::{canaries, cluster, reach, shards};

/// The command line.
#[derive(Parser)]
#[command(
    name = "tests/sim/run",
    about = "Runs whole nodes in a simulated world"
)]
pub struct Flags {
    /// The number of seeds to run
    #[arg(long, default_value_t = 100)]
    pub seeds: u64,
    /// Stop after this many minutes
    #[arg(long)]
    pub minutes: Option<f64>,
    /// Processes to run in parallel
    #[arg(long, default_value_t = 2)]
    pub jobs: usize,
    /// The first seed [default: a random one]
    #[arg(long)]
    from: Option<u64>,
    /// Run one seed and print a readable trace to standard error
    #[arg(long, conflicts_with = "seeds")]
    seed: Option<u64>,
    /// Print only the hash of that seed's trace
    #[arg(long, requires = "seed")]
    hash: bool,
    /// Add openraft's informational events to that trace
    #[arg(long, requires = "seed")]
    verbose: bool,
    /// Run several thousand operations per seed
    #[arg(long)]
    long: bool,
    /// Inject only this fault
    #[arg(long, value_parser = parse_fault)]
    fault: Option<Fault>,
    /// Skip the seeds that have only one node
    #[arg(long)]
    clusters: bool,
    /// Skip the seeds that have several nodes
    #[arg(long, conflicts_with_all = ["clusters", "nodes"])]
    no_clusters: bool,
    /// Run only clusters of this many nodes
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=100), conflicts_with = "long")]
    nodes: Option<u8>,
    /// Plant this bug
    #[arg(long, value_parser = canaries::parse_canary)]
    pub canary: Option<&'static str>,
    /// Plant each bug in turn and report how many seeds it takes to find it; a bug that is not found, also for lack of
    /// time under --minutes, fails the run
    #[arg(long)]
    canaries: bool,
    /// Run the seeds in this process, one after another
    #[arg(long, hide = true)]
    here: bool,
}

fn parse_fault(name: &str) -> Result<Fault, String> {
    let names = Fault::ALL.map(Fault::name).join(", ");
    Fault::ALL
        .into_iter()
        .find(|fault| fault.name() == name)
        .ok_or_else(|| format!("expected one of {names}"))
}

/// The number of seeds that each child process runs. It is small, so that all jobs end at about the same time.
pub const CHUNK: u64 = 5;

// Lines of a child's summary that the parent reads.
const CLUSTERS: &str = "clusters";
const REQUIRED: &str = "requests that a cluster had to serve";
const OVERLOADED: &str = "such requests refused for overload";
const HEADS: &str = "HEAD requests that a cluster had to serve";
const REFUSED_HEADS: &str = "such HEAD requests refused";

thread_local! {
    static PANIC: RefCell<String> = const { RefCell::new(String::new()) };
}

/// The result of a seed.
struct Outcome {
    summary: Summary,
    report: Report,
}

fn install_panic_hook() {
    std::panic::set_hook(Box::new(|info| {
        let place = info.location().map_or(String::new(), ToString::to_string);
        let text = message(info.payload());
        let trace = std::backtrace::Backtrace::capture();
        let trace = if trace.status() == std::backtrace::BacktraceStatus::Captured {
            format!("\n{trace}")
        } else {
            String::new()
        };
        PANIC.set(format!("panic at {place}: {text}{trace}"));
    }));
}

fn message(payload: &dyn Any) -> String {
    payload
        .downcast_ref::<&str>()
        .map(|text| (*text).to_owned())
        .or_else(|| payload.downcast_ref::<String>().cloned())
        .unwrap_or_default()
}

/// Runs one seed.
fn run(seed: u64, flags: &Flags, planted: Option<&'static str>, trace: Trace) -> Outcome {
    let only = flags.fault;
    let long = flags.long;
    let ran = catch_unwind(AssertUnwindSafe(|| {
        if let Some(nodes) = flags.nodes {
            return control::run(
                seed,
                STEPS_MAX * u64::from(nodes),
                trace,
                planted,
                cluster::run(only, Some(nodes.into())),
            );
        }
        if shards::is_chosen(seed) && only.is_none() && !long {
            return control::run(seed, STEPS_MAX, trace, planted, shards::run());
        }
        if crate::metadata::is_chosen(seed) && only.is_none() && !long {
            return control::run(seed, STEPS_MAX, trace, planted, crate::metadata::run());
        }
        if cluster::is_chosen(seed) && (flags.clusters || only.is_none()) && !long {
            return control::run(seed, STEPS_MAX, trace, planted, cluster::run(only, None));
        }
        control::run(seed, STEPS_MAX, trace, planted, scenario::run(only, long))
    }));
    let mut outcome = match ran {
        Ok((Ok(report), summary)) => Outcome { summary, report },
        Ok((Err(why), summary)) => Outcome {
            summary,
            report: Report {
                violations: vec![why.to_owned()],
                ..Report::default()
            },
        },
        Err(_) => {
            let violations = vec![PANIC.take()];
            Outcome {
                summary: control::abandon(),
                report: Report {
                    violations,
                    ..Report::default()
                },
            }
        }
    };

    // An unsafe deletion comes first, because it may have caused the other violations.
    let unsafe_deletion = outcome.summary.unsafe_deletion.take();
    outcome.report.violations.splice(..0, unsafe_deletion);
    outcome
}

#[derive(Default)]
struct Total {
    seeds: u64,
    /// Seed counts by cluster size.
    nodes: BTreeMap<usize, u64>,
    joins: u64,
    elections: u64,
    clusters: u64,
    required: Required,
    steps: u64,
    time: Duration,
    operations: usize,
    histories: usize,
    undecided: usize,
    refused_starts: u64,
    evicted: u64,
    responses: BTreeMap<u16, u64>,
    refusals: BTreeMap<String, u64>,
    faults: BTreeMap<Fault, u64>,
    reached: BTreeMap<&'static str, u64>,
    failed: Vec<u64>,
}

/// Prints a line.
pub fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Returns the command that replays a seed.
fn replay(seed: u64, flags: &Flags) -> String {
    let mut command = format!("tests/sim/run --seed {seed}");
    if let Some(nodes) = flags.nodes {
        command += &format!(" --nodes {nodes}");
    }
    if let Some(fault) = flags.fault {
        if flags.clusters {
            command += " --clusters";
        }
        command += &format!(" --fault {}", fault.name());
    }
    if let Some(canary) = flags.canary {
        command += &format!(" --canary {canary}");
    }
    if flags.long {
        command += " --long";
    }
    command
}

impl Total {
    fn add(&mut self, seed: u64, flags: &Flags, outcome: &Outcome) {
        let Outcome { summary, report } = outcome;
        self.seeds += 1;
        *self.nodes.entry(report.nodes.max(1)).or_default() += 1;
        self.clusters += u64::from(report.nodes > 0);
        self.joins += report.joins;
        self.elections += report.elections;
        self.required += report.required;
        self.steps += summary.steps;
        self.time += summary.time;
        self.operations += report.operations;
        self.histories += report.histories;
        self.undecided += report.undecided;
        self.refused_starts += u64::from(report.start_error.is_some());
        self.evicted += summary.evictions;
        for (status, count) in &report.responses {
            *self.responses.entry(*status).or_default() += count;
        }
        for (refusal, count) in &report.refusals {
            *self.refusals.entry(refusal.clone()).or_default() += count;
        }
        for (fault, count) in &summary.faults {
            *self.faults.entry(*fault).or_default() += count;
        }
        reach::add(&mut self.reached, &summary.reached);
        if !report.violations.is_empty() {
            self.failed.push(seed);
            print_line(&format!(
                "seed {seed} FAILED; replay it with: {}",
                replay(seed, flags)
            ));
            for violation in report.violations.iter().take(3) {
                print_line(&format!("  {}", violation.replace('\n', "\n  ")));
            }
        }
    }

    fn print(&self) {
        print_line(&format!("seeds: {}", self.seeds));
        for (nodes, count) in &self.nodes {
            print_line(&format!("seeds with {nodes} nodes: {count}"));
        }
        print_line(&format!("nodes that joined a cluster: {}", self.joins));
        print_line(&format!("elections in clusters: {}", self.elections));
        print_line(&format!("{CLUSTERS}: {}", self.clusters));
        print_line(&format!("{REQUIRED}: {}", self.required.requests));
        print_line(&format!("{OVERLOADED}: {}", self.required.overloaded));
        print_line(&format!("{HEADS}: {}", self.required.heads));
        print_line(&format!("{REFUSED_HEADS}: {}", self.required.refused_heads));
        print_line(&format!("steps: {}", self.steps));
        print_line(&format!(
            "virtual hours: {:.4}",
            self.time.as_secs_f64() / 3600.0
        ));
        print_line(&format!("operations: {}", self.operations));
        print_line(&format!("histories: {}", self.histories));
        print_line(&format!("undecided histories: {}", self.undecided));
        print_line(&format!(
            "starts refused because of corruption: {}",
            self.refused_starts
        ));
        print_line(&format!(
            "requests aborted under memory pressure: {}",
            self.evicted
        ));
        for (status, count) in &self.responses {
            let name = if *status == 0 {
                "none".to_owned()
            } else {
                status.to_string()
            };
            print_line(&format!("response {name}: {count}"));
        }
        for (refusal, count) in &self.refusals {
            print_line(&format!("refused {}: {count}", refusal.replace(": ", ", ")));
        }
        for (fault, count) in &self.faults {
            print_line(&format!("fault {}: {count}", fault.name()));
        }
        for name in reach::REACHED.iter().chain(reach::RARE) {
            print_line(&format!(
                "reach {name}: {}",
                self.reached.get(*name).unwrap_or(&0)
            ));
        }
        print_line(&format!("failed: {}", self.failed.len()));
    }
}

/// The entry point of the simulator.
pub fn main() -> ExitCode {
    let flags = Flags::parse();
    linearizability::self_test();
    install_panic_hook();
    if let Some(seed) = flags.seed {
        return run_traced(seed, &flags);
    }
    let first = flags.from.unwrap_or_else(fresh_seed);
    if flags.canaries {
        return canaries::hunt_all(first, &flags);
    }
    if flags.here {
        run_in_process(first, &flags)
    } else {
        run_in_children(first, &flags)
    }
}

/// Runs the seeds in this process, one after another.
fn run_in_process(first: u64, flags: &Flags) -> ExitCode {
    if flags.canary.is_some() && flags.minutes.is_some() {
        Timer::start(flags).exit_when_over();
    }
    let mut total = Total::default();
    let seeds = (0..flags.seeds).map(|count| first.wrapping_add(count));
    for seed in seeds {
        let is_skipped = if cluster::is_chosen(seed) {
            flags.no_clusters
        } else {
            flags.clusters
        };
        if is_skipped {
            continue;
        }
        total.add(seed, flags, &run(seed, flags, flags.canary, Trace::None));
        if flags.canary.is_some() && !total.failed.is_empty() {
            break;
        }
    }
    total.print();
    if total.failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs the seeds in child processes, a few in each. This frees the memory that killed nodes leak, and limits the
/// effect of a seed that crashes its process.
fn run_in_children(first: u64, flags: &Flags) -> ExitCode {
    let timer = Timer::start(flags);
    let next = AtomicU64::new(0);
    let sums = Mutex::new(Sums::default());
    std::thread::scope(|scope| {
        for _ in 0..flags.jobs.max(1) {
            scope.spawn(|| {
                loop {
                    let from = next.fetch_add(CHUNK, Ordering::Relaxed);
                    if from >= flags.seeds || timer.is_over() {
                        return;
                    }
                    let count = CHUNK.min(flags.seeds - from);
                    let output =
                        chunk(first.wrapping_add(from), count, flags, flags.canary).output();
                    sums.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .add(output);
                }
            });
        }
    });
    let mut sums = sums.into_inner().unwrap_or_else(PoisonError::into_inner);
    sums.print();
    sums.print_speed(timer.elapsed());
    sums.check_undecided();
    if flags.fault.is_none()
        && flags.canary.is_none()
        && !flags.clusters
        && !flags.no_clusters
        && !flags.long
        && flags.nodes.is_none()
    {
        sums.check_reach();
        sums.check_service();
    }
    if sums.failed {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    }
}

/// Returns the command that runs some seeds in a child process. With a planted bug, it stops at the first failure.
pub fn chunk(from: u64, seeds: u64, flags: &Flags, planted: Option<&'static str>) -> Command {
    let mut command = Command::new("/proc/self/exe");
    command.args([
        "--here",
        "--from",
        &from.to_string(),
        "--seeds",
        &seeds.to_string(),
    ]);
    if let Some(fault) = flags.fault {
        command.args(["--fault", fault.name()]);
    }
    if let Some(canary) = planted {
        command.args(["--canary", canary]);
    }
    if let Some(nodes) = flags.nodes {
        command.arg(format!("--nodes={nodes}"));
    }
    if flags.long {
        command.arg("--long");
    }
    if flags.clusters || planted.is_some_and(canaries::needs_a_cluster) {
        command.arg("--clusters");
    } else if flags.no_clusters || (flags.canaries && planted.is_some() && flags.nodes.is_none()) {
        // A hunt would spend most of its time on the seeds with several nodes, which this bug does not need.
        command.arg("--no-clusters");
    }
    command
}

/// Adds up the summaries of several processes.
#[derive(Default)]
struct Sums {
    numbers: Vec<(String, f64)>,
    failed: bool,
}

impl Sums {
    fn add(&mut self, output: std::io::Result<Output>) {
        let output = match output {
            Ok(output) => output,
            Err(error) => {
                self.failed = true;
                return print_line(&format!("cannot start a child process: {error}"));
            }
        };
        for line in String::from_utf8_lossy(&output.stdout).lines() {
            let number = line
                .split_once(": ")
                .and_then(|(name, number)| Some((name, number.parse::<f64>().ok()?)));
            let Some((name, number)) = number else {
                print_line(line);
                continue;
            };
            match self.numbers.iter_mut().find(|(known, _)| known == name) {
                Some((_, sum)) => *sum += number,
                None => self.numbers.push((name.to_owned(), number)),
            }
        }
        if !output.status.success() {
            self.failed = true;
            print_line(&format!(
                "{}{}",
                output.status,
                String::from_utf8_lossy(&output.stderr)
            ));
        }
    }

    fn number(&self, name: &str) -> f64 {
        self.numbers
            .iter()
            .find(|(known, _)| known == name)
            .map_or(0.0, |(_, sum)| *sum)
    }

    /// Fails the run if more than one history in a thousand could not be decided.
    fn check_undecided(&mut self) {
        let histories = self.number("histories");
        let undecided = self.number("undecided histories");
        if histories >= 1000.0 && undecided * 1000.0 > histories {
            self.failed = true;
            print_line(&format!(
                "FAILED: {undecided} of {histories} histories could not be decided"
            ));
        }
    }

    /// Fails a run of many seeds if its clusters had to serve too little, or refused too much.
    fn check_service(&mut self) {
        let required = Required {
            requests: self.number(REQUIRED) as u64,
            overloaded: self.number(OVERLOADED) as u64,
            heads: self.number(HEADS) as u64,
            refused_heads: self.number(REFUSED_HEADS) as u64,
            ..Required::default()
        };
        if let Err(why) = responses::check_many_seeds(self.number(CLUSTERS) as u64, required) {
            self.failed = true;
            print_line(&format!("FAILED: {why}"));
        }
    }

    /// Fails the run if it missed a state that so many seeds must reach.
    fn check_reach(&mut self) {
        for name in reach::expected(self.number("seeds") as u64) {
            if self.number(&format!("reach {name}")) == 0.0 {
                self.failed = true;
                print_line(&format!("FAILED: no seed reached {name}"));
            }
        }

        let seeds = self.number("seeds") as u64;
        let rewound = self.number("reach rewind-finished") as u64;
        if rewound < reach::rewinds_expected(seeds) {
            self.failed = true;
            print_line(&format!(
                "FAILED: only {rewound} of {seeds} seeds finished a rewind"
            ));
        }
    }

    fn print_speed(&self, elapsed: Duration) {
        let rates = [
            ("steps a second", self.number("steps")),
            (
                "virtual hours a minute",
                self.number("virtual hours") * 60.0,
            ),
            ("operations a minute", self.number("operations") * 60.0),
            ("seeds a second", self.number("seeds")),
        ];
        for (name, count) in rates {
            print_line(&format!("{name}: {:.1}", count / elapsed.as_secs_f64()));
        }
    }

    fn print(&mut self) {
        // Stable sort: lines of the same rank, such as response counts, keep their first-seen order.
        self.numbers
            .sort_by_key(|(name, _)| match name.split_once(' ') {
                Some(("fault", _)) => 1,
                Some(("reach", _)) => 2,
                _ if name == "failed" => 3,
                _ => 0,
            });
        for (name, sum) in &self.numbers {
            print_line(&format!("{name}: {}", (sum * 10.0).round() / 10.0));
        }
    }
}

/// Runs one seed with its trace.
fn run_traced(seed: u64, flags: &Flags) -> ExitCode {
    let trace = if flags.hash {
        Trace::Hash
    } else {
        Trace::Readable
    };
    if trace == Trace::Readable {
        crate::events::trace(flags.verbose);
    }
    let outcome = run(seed, flags, flags.canary, trace);
    if flags.hash {
        print_line(&format!("{:016x}", outcome.summary.hash));
        return ExitCode::SUCCESS;
    }
    let mut total = Total::default();
    total.add(seed, flags, &outcome);
    total.print();
    print_line(&format!("hash: {:016x}", outcome.summary.hash));
    if let Some(why) = &outcome.report.start_error {
        print_line(&format!("refused: {why}"));
    }
    if total.failed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Returns the real time, for the deadlines of the runner, which is outside all simulated worlds.
#[allow(clippy::disallowed_methods)]
fn wall_clock() -> Duration {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap_or_default()
}

/// The real-time limit of a run.
pub struct Timer {
    started: Duration,
    limit: Duration,
}

impl Timer {
    /// Starts with the limit that the flags set.
    pub fn start(flags: &Flags) -> Timer {
        let limit = flags.minutes.map_or(Duration::MAX, |minutes| {
            Duration::from_secs_f64(minutes * 60.0)
        });
        Timer {
            started: wall_clock(),
            limit,
        }
    }

    /// Returns a timer for one of several jobs: a tenth of the limit, or the time left if that is less.
    pub fn for_job(&self) -> Timer {
        Timer {
            started: wall_clock(),
            limit: self.left().min(self.limit / 10),
        }
    }

    /// The time until the limit.
    pub fn left(&self) -> Duration {
        self.limit.saturating_sub(self.elapsed())
    }

    /// Exits successfully at the time limit. A planted bug can keep one seed busy for twenty minutes.
    #[allow(clippy::disallowed_methods)]
    fn exit_when_over(self) {
        std::thread::spawn(move || {
            std::thread::sleep(self.left());
            std::process::exit(0)
        });
    }

    fn elapsed(&self) -> Duration {
        wall_clock().saturating_sub(self.started)
    }

    /// Whether the time limit has passed.
    pub fn is_over(&self) -> bool {
        self.elapsed() > self.limit
    }
}

/// Returns a first seed, derived from the clock, that is unlikely to have been used before.
fn fresh_seed() -> u64 {
    let nanos = wall_clock().as_nanos() as u64;
    nanos / 1000 % 1_000_000_000 * 1_000_000
}
