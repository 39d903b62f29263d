//! CPU affinity: parses and applies `--cpus`, which lets several nodes share a machine.
//!
//! The process sets its affinity before it starts any thread, so all threads inherit it, including those of the
//! metadata store. Core *i* is pinned to the *i*-th CPU of the list; if there are fewer CPUs than cores, cores share
//! them.

use std::fmt;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::error::{Error, Result};

const SYNTAX_ERROR: &str = "expected CPU numbers and ranges, such as 0-3,8";

/// A set of CPU numbers, in ascending order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CpuList(Vec<usize>);

impl CpuList {
    /// Returns the CPU numbers.
    pub fn numbers(&self) -> &[usize] {
        &self.0
    }
}

impl fmt::Display for CpuList {
    /// Uses Linux's list format: `0-3,8`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, run) in self.0.chunk_by(|cpu, next| cpu + 1 == *next).enumerate() {
            let comma = if index > 0 { "," } else { "" };
            match run {
                [first, .., last] => write!(f, "{comma}{first}-{last}")?,
                [only] => write!(f, "{comma}{only}")?,
                [] => {}
            }
        }
        Ok(())
    }
}

/// Parses numbers and ranges of CPUs: `0-3,8`.
pub fn parse(text: &str) -> std::result::Result<CpuList, String> {
    let mut cpus = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let first = parse_number(first)?;
        let last = parse_number(last)?;
        if first > last {
            return Err(SYNTAX_ERROR.to_owned());
        }
        cpus.extend(first..=last);
    }

    cpus.sort_unstable();
    match cpus.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(format!("CPU {} is listed twice", pair[0])),
        None => Ok(CpuList(cpus)),
    }
}

fn parse_number(text: &str) -> std::result::Result<usize, String> {
    // `str::parse` would accept a plus sign.
    if !text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Err(SYNTAX_ERROR.to_owned());
    }

    match text.parse() {
        Ok(cpu) if cpu < CpuSet::MAX_CPU => Ok(cpu),
        Ok(_) => Err(format!(
            "the highest possible CPU number is {}",
            CpuSet::MAX_CPU - 1
        )),
        Err(_) => Err(SYNTAX_ERROR.to_owned()),
    }
}

/// Restricts this process to `cpus`. Call it before any thread is started.
///
/// # Errors
/// Fails if the process is not allowed to use one of the CPUs.
pub fn set_affinity(cpus: &CpuList) -> Result<()> {
    let cannot =
        |error| Error::refused(format!("cannot run on CPUs {cpus} ({error}): omit --cpus"));
    let allowed = sched_getaffinity(None).map_err(cannot)?;
    if let Some(cpu) = cpus.0.iter().find(|cpu| !allowed.is_set(**cpu)) {
        let allowed = CpuList(
            (0..CpuSet::MAX_CPU)
                .filter(|cpu| allowed.is_set(*cpu))
                .collect(),
        );
        return Err(Error::refused(format!(
            "CPU {cpu} is not available to this process: choose --cpus from {allowed}"
        )));
    }

    let mut set = CpuSet::new();
    for cpu in &cpus.0 {
        set.set(*cpu);
    }
    sched_setaffinity(None, &set).map_err(cannot)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_list_is_numbers_and_ranges_each_cpu_once() {
        assert_eq!(parse("0-3,8").unwrap().numbers(), [0, 1, 2, 3, 8]);
        assert_eq!(parse("8,0-3").unwrap().to_string(), "0-3,8");
        assert_eq!(parse("5").unwrap().numbers(), [5]);
        for bad in [
            "",
            ",",
            "1,",
            "-1",
            "1-",
            "3-1",
            "a",
            "0x1",
            "+1",
            "1 2",
            "0-3-5",
            "0,0",
            "0-3,2",
            "99999",
            "0-99999999999999999999",
        ] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_forbidden_cpu_is_refused_with_a_list_of_the_allowed_ones() {
        let line = set_affinity(&CpuList(vec![CpuSet::MAX_CPU - 1]))
            .unwrap_err()
            .to_string();
        assert!(
            line.contains("CPU 1023") && line.contains("--cpus"),
            "{line}"
        );
    }

    proptest! {
        #[test]
        fn a_formatted_list_parses_as_the_same_set(set in prop::collection::btree_set(0_usize..1024, 1..40)) {
            let list = CpuList(set.into_iter().collect());
            prop_assert_eq!(parse(&list.to_string()).unwrap(), list);
        }
    }
}
