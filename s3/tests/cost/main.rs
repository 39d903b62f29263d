//! The cost fuzzer: no request may cost more CPU time or allocation than a budget that is linear in
//! its size.
//!
//! It sends whole requests to the S3 service of an in-process node. Each case puts generated text
//! into one place of a request (`shapes.rs`), picks a caller, and installs a bucket policy or a
//! session policy that looks at that place (`policies.rs`). The size of a case is the bytes of its
//! request, of its reply, and of the settings that it consults.
//!
//! CPU time is that of the core's thread, and its budget is in units that are measured in the same
//! process. So neither the build profile nor the load of the machine matters. Allocation is that of
//! all threads, and so includes apply.
//!
//! `cargo test --test cost` runs a fixed set of seeds. `COST_SECONDS=N` runs fresh
//! seeds for that long instead, and `COST_SEED=N` replays one.

mod node;
mod policies;
mod request;
mod shapes;
mod text;

use std::alloc::System;
use std::hint::black_box;
use std::time::Duration;

use engine::io;
use node::Node;
use rustix::time::{ClockId, clock_gettime};
use shapes::{Case, SHAPES};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Any request may take as much CPU time as this many small PUTs.
const PUTS_PER_REQUEST: f64 = 4.0;
/// In addition, it may take as long as this many plain loops over its bytes.
const PASSES_PER_BYTE: f64 = 120.0;
/// Wildcards are matched by backtracking, so they cost up to one more pass for each part of a
/// pattern, and an action's pattern is tried on every action. The limits of a policy bound both
/// factors.
const PASSES_PER_BYTE_WITH_WILDCARDS: f64 = 4000.0;
/// Each object of a DeleteObjects is committed like a request of its own, and may take this many
/// passes over the policies. It gets no further time for the head or for wildcards.
const PASSES_PER_OBJECT: f64 = 30.0;
/// Any request may allocate this many bytes.
const ALLOCATION_PER_REQUEST: usize = 256 << 10;
/// In addition, it may allocate this many bytes for each of its own, in total.
const ALLOCATION_PER_BYTE: usize = 32;
/// A suspect is sent this often. It fails only if it exceeds its budget every time, since noise can
/// only add to a cost.
const ATTEMPTS: usize = 5;
/// The node is quiet if it allocates fewer than [`QUIET_ALLOCATION`] bytes in this time.
const QUIET_INTERVAL: Duration = Duration::from_millis(200);
const QUIET_ALLOCATION: usize = 64 << 10;
const BACKGROUND_WORK_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of fixed seeds for each shape.
const FIXED_SEEDS_PER_SHAPE: u64 = 12;
/// Seeds that once exceeded their budget.
const KEPT_SEEDS: [u64; 2] = [
    // The long header names of a presigned query were compared in pairs.
    196_399_381_708_580,
    // A new policy with 3,800 patterns, which were parsed into vectors that were too large.
    197_981_939_872_414,
];

/// The resources that one exchange has used.
struct Cost {
    cpu: Duration,
    allocated_bytes: usize,
    /// The bytes of the request and of its reply.
    wire_bytes: usize,
    status: u16,
}

/// The speed of this build on this machine.
struct Units {
    small_put: Duration,
    pass_ns_per_byte: f64,
}

/// A cost as a multiple of its budget.
#[derive(Clone, Copy)]
struct Usage {
    cpu: f64,
    allocation: f64,
    status: u16,
}

impl Usage {
    fn is_over_budget(self) -> bool {
        self.cpu > 1.0 || self.allocation > 1.0
    }
}

fn thread_cpu_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap()
}

async fn measure(node: &Node, request: &[u8]) -> Cost {
    let allocated_before = ALLOCATOR.stats().bytes_allocated;
    let cpu_before = thread_cpu_time();
    let (status, reply_bytes) = node.exchange(request, |_| {}).await;
    Cost {
        cpu: thread_cpu_time() - cpu_before,
        allocated_bytes: ALLOCATOR.stats().bytes_allocated - allocated_before,
        wire_bytes: request.len() + reply_bytes,
        status,
    }
}

impl Units {
    async fn measure(node: &Node) -> Units {
        let put = node::small_put();
        let bytes = vec![1_u8; 64 << 10];
        let mut puts = Vec::new();
        let mut passes = Vec::new();
        for _ in 0..ATTEMPTS {
            puts.push(measure(node, &put).await.cpu);
            let before = thread_cpu_time();
            // Each step depends on the last, so the compiler cannot vectorise the loop.
            black_box(black_box(&bytes).iter().fold(0_u64, |hash, byte| {
                (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3)
            }));
            passes.push(thread_cpu_time() - before);
        }
        puts.sort();
        passes.sort();
        let pass_ns_per_byte = passes[ATTEMPTS / 2].as_nanos() as f64 / bytes.len() as f64;
        Units {
            small_put: puts[ATTEMPTS / 2],
            pass_ns_per_byte,
        }
    }

    fn usage(&self, case: &Case, cost: &Cost) -> Usage {
        let requests = 1 + case.listed_objects;
        // No pattern is compared with the markup of an object, which its own allowance covers.
        let markup_bytes = case.listed_objects * "<Object><Key></Key></Object>".len();
        let size = cost.wire_bytes - markup_bytes + case.settings_bytes();
        let revisited_bytes = case.listed_objects * case.settings_bytes();
        let passes = if case.has_wildcards {
            PASSES_PER_BYTE_WITH_WILDCARDS
        } else {
            PASSES_PER_BYTE
        };
        let cpu_ns = requests as f64 * PUTS_PER_REQUEST * self.small_put.as_nanos() as f64
            + (size as f64 * passes + revisited_bytes as f64 * PASSES_PER_OBJECT)
                * self.pass_ns_per_byte;
        let allocation =
            requests * ALLOCATION_PER_REQUEST + (size + revisited_bytes) * ALLOCATION_PER_BYTE;
        Usage {
            cpu: cost.cpu.as_nanos() as f64 / cpu_ns,
            allocation: cost.allocated_bytes as f64 / allocation as f64,
            status: cost.status,
        }
    }
}

/// Waits until the process has almost stopped allocating. Work such as a checkpoint can outlast all
/// attempts of a case, and its allocations would count as those of the request.
async fn wait_for_background_work() {
    let deadline = io::now() + BACKGROUND_WORK_TIMEOUT;
    loop {
        let allocated_before = ALLOCATOR.stats().bytes_allocated;
        io::sleep(QUIET_INTERVAL).await;
        if ALLOCATOR.stats().bytes_allocated - allocated_before < QUIET_ALLOCATION {
            return;
        }
        assert!(io::now() < deadline, "the idle node keeps allocating");
    }
}

/// Sends a case until it stays within its budget, at most [`ATTEMPTS`] times. Returns its lowest
/// usage.
async fn lowest_usage(node: &Node, units: &Units, case: &Case) -> Usage {
    let request = node.prepare(case).await;
    let mut lowest = units.usage(case, &measure(node, &request).await);
    for _ in 1..ATTEMPTS {
        if !lowest.is_over_budget() {
            break;
        }
        if lowest.allocation > 1.0 {
            wait_for_background_work().await;
        }

        let usage = units.usage(case, &measure(node, &request).await);
        lowest.cpu = lowest.cpu.min(usage.cpu);
        lowest.allocation = lowest.allocation.min(usage.allocation);
    }
    lowest
}

/// Runs the case of a seed. Returns its status, and a description if it exceeds its budget.
async fn run(node: &Node, units: &mut Units, seed: u64) -> (u16, Option<String>) {
    let case = Case::generate(seed, &node.upload_id);
    let mut usage = lowest_usage(node, units, &case).await;
    if usage.cpu > 1.0 && usage.allocation <= 1.0 {
        // The machine may have become slower, for example because another process now shares the
        // core's caches.
        *units = Units::measure(node).await;
        usage = lowest_usage(node, units, &case).await;
    }
    let Usage {
        cpu,
        allocation,
        status,
    } = usage;
    assert_ne!(status, 500, "COST_SEED={seed}: {case}");
    if !usage.is_over_budget() {
        return (status, None);
    }
    let finding = format!(
        "COST_SEED={seed}: {cpu:.1} times the CPU budget, {allocation:.1} times the allocation; {status} for {case}"
    );
    (status, Some(finding))
}

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(
        text.parse()
            .unwrap_or_else(|_| panic!("{name} must be a number, not {text:?}")),
    )
}

/// Returns the seeds that the environment asks for.
fn seeds() -> Box<dyn Iterator<Item = u64>> {
    if let Some(seed) = variable("COST_SEED") {
        return Box::new(std::iter::once(seed));
    }
    if let Some(seconds) = variable("COST_SECONDS") {
        let until = io::now() + Duration::from_secs(seconds);
        return Box::new((io::random_u64() >> 16..).take_while(move |_| io::now() < until));
    }
    let fixed = 0..FIXED_SEEDS_PER_SHAPE * SHAPES.len() as u64;
    Box::new(fixed.chain(KEPT_SEEDS))
}

/// This must be the only test of its binary, because allocation is counted for the whole process.
#[test]
fn no_request_costs_more_than_a_linear_budget() {
    node::run(async |node| {
        let mut units = Units::measure(node).await;
        let mut findings = Vec::new();
        let mut statuses = Vec::new();
        for seed in seeds() {
            let (status, finding) = run(node, &mut units, seed).await;
            statuses.push(status);
            findings.extend(finding);
        }
        let cases = statuses.len();
        assert!(
            findings.is_empty(),
            "{} of {cases} cases cost too much:\n{}",
            findings.len(),
            findings.join("\n")
        );
        let served = statuses
            .iter()
            .filter(|status| (200..300).contains(*status))
            .count();
        assert!(
            served >= cases / 10,
            "only {served} of {cases} cases were served, so few have reached a handler"
        );
    });
}
