use std::cell::RefCell;
use std::rc::Rc;

use engine::io::{Instant, block_on, now, timeout};

use super::*;

/// Returns these results, `None` for an error. Records when each step began, and whether the job was shown as busy.
struct Scripted(
    std::vec::IntoIter<Option<Next>>,
    Rc<RefCell<Vec<(Instant, bool)>>>,
);

impl Job for Scripted {
    const NAME: &'static str = "scripted";

    async fn step(&mut self, progress: &Arc<JobProgress>) -> Result<Next, JobError> {
        self.1.borrow_mut().push((now(), progress.stats().is_busy));
        let step = self.1.borrow().len();
        self.0
            .next()
            .unwrap_or(Some(Next::Idle))
            .ok_or_else(|| format!("step {step} failed").into())
    }
}

#[test]
fn a_job_goes_on_after_errors_which_are_counted_and_is_busy_until_it_is_idle() {
    let registry = StatsRegistry::new(1);
    let steps = Rc::<RefCell<Vec<_>>>::default();
    let ran = block_on(async {
        start(
            &registry,
            Scripted(
                vec![None, None, Some(Next::Continue), Some(Next::Idle)].into_iter(),
                steps.clone(),
            ),
        );
        let five_steps = async {
            while steps.borrow().len() < 5 {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(Duration::from_secs(60), five_steps).await.is_ok()
    });
    assert!(ran.unwrap());
    let steps = steps.take();
    let stats = registry.job(Scripted::NAME).stats();
    assert_eq!(
        steps[..5]
            .iter()
            .map(|(_, is_busy)| *is_busy)
            .collect::<Vec<_>>(),
        [false, true, true, true, false]
    );
    assert!(
        steps[2].0 - steps[1].0 > JOB_POLL_INTERVAL * 3 / 2,
        "the second pause is twice as long"
    );
    assert_eq!(
        (stats.errors, stats.last_error.unwrap().0.as_str()),
        (2, "step 2 failed")
    );
}

/// Regression: after a freeze of 35 s during a scan of the buckets, a rewind did not begin for twelve minutes.
#[test]
fn a_freeze_during_a_scan_delays_the_next_scan_by_at_most_a_minute() {
    let pause_s = |scan_s| {
        let scan_time = Duration::from_secs(scan_s);
        pause_after_scan(scan_time, 20, Duration::from_secs(5)).as_secs()
    };
    assert_eq!([0, 1, 35].map(pause_s), [5, 20, 60]);
}
