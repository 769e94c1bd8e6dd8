//! Holds a process to a share of a processor, with a control group of version 1.

use std::{fs, path::PathBuf};

use super::net::Network;

/// The default period of control groups. A process that has used its share waits for the next.
const PERIOD_US: u32 = 100_000;

/// The limit of one process. The cleaner of the lab removes its group.
pub(super) struct CpuLimit {
    group: PathBuf,
}

impl CpuLimit {
    /// What this machine lacks for a limit.
    pub(super) fn lacks(network: &Network) -> Option<String> {
        let group = network.slow_group();
        let made = fs::create_dir_all(&group)
            .and_then(|()| fs::read_to_string(group.join("cpu.cfs_quota_us")));
        let error = made.err()?;
        Some(format!("control groups, version 1, with `cpu`: {}: {error}", group.display()))
    }

    /// `percent`: of one processor, at least 1.
    pub(super) fn begin(network: &Network, process: u32, percent: u32) -> Result<Self, String> {
        let group = network.slow_group().join(process.to_string());
        fs::create_dir_all(&group).map_err(|error| format!("{}: {error}", group.display()))?;
        let limit = Self { group };
        limit.write("cpu.cfs_quota_us", &(PERIOD_US / 100 * percent).to_string())?;
        limit.write("cgroup.procs", &process.to_string())?;
        Ok(limit)
    }

    /// Lifts the limit. Returns the percentage of periods in which the process had to wait, rounded
    /// up.
    pub(super) fn end(self) -> Result<u64, String> {
        self.write("cpu.cfs_quota_us", "-1")?;
        let path = self.group.join("cpu.stat");
        let stat = fs::read_to_string(&path).map_err(|it| format!("{}: {it}", path.display()))?;
        throttled_percent(&stat).ok_or_else(|| format!("{} has no periods", path.display()))
    }

    fn write(&self, file: &str, text: &str) -> Result<(), String> {
        let path = self.group.join(file);
        fs::write(&path, text).map_err(|error| format!("{}: {error}", path.display()))
    }
}

fn throttled_percent(stat: &str) -> Option<u64> {
    let count = |name| stat.lines().find_map(|line| line.strip_prefix(name)?.parse::<u64>().ok());
    Some((100 * count("nr_throttled ")?).div_ceil(count("nr_periods ")?.max(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_single_wait_is_not_rounded_away() {
        assert_eq!(
            throttled_percent("nr_periods 12\nnr_throttled 9\nthrottled_time 1\n"),
            Some(75)
        );
        assert_eq!(throttled_percent("nr_periods 900\nnr_throttled 1\n"), Some(1));
        assert_eq!(throttled_percent("nr_periods 0\nnr_throttled 0\n"), Some(0));
        assert_eq!(throttled_percent(""), None);
    }
}
