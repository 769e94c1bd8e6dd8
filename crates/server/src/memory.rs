//! Finds out how much memory the process may use: the least of what its control groups, its
//! resource limits and the machine allow. Swap does not count.

use std::{fs, path::Path};

use rustix::process::{Resource, getrlimit};

/// The smallest piece of address space that mimalloc reserves.
const ARENA_BYTES_MIN: u64 = 128 << 20;
/// Address space for stacks, constants and the tables of the allocator.
const UNMANAGED_BYTES: u64 = 64 << 20;

/// What `ulimit -d` counts beyond resident memory: whole stacks, and pages that were given back.
const UNTOUCHED_BYTES_MAX: u64 = 64 << 20;

/// The limit in bytes. `None`: the system tells of none. Cost: reads a few small files.
pub(crate) fn limit_bytes() -> Option<u64> {
    least(&read_file, getrlimit(Resource::Data).current, getrlimit(Resource::As).current)
}

/// Bytes of memory that this process can still take: what it has left of its limit, unless the
/// machine has less. `None`: the system does not tell. Cost: reads a few small files.
pub fn free_memory_bytes() -> Option<u64> {
    let used = bytes_in(&read_file, "/proc/self/status", "RssAnon:").unwrap_or(0);
    let left = limit_bytes().map(|limit| limit.saturating_sub(used));
    left.into_iter().chain(bytes_in(&read_file, "/proc/meminfo", "MemAvailable:")).min()
}

type Read<'a> = &'a dyn Fn(&Path) -> Option<String>;

/// A system that lacks one of the files has no such limit.
fn read_file(path: &Path) -> Option<String> {
    fs::read_to_string(path).ok()
}

fn bytes_in(read: Read<'_>, path: &str, name: &str) -> Option<u64> {
    let text = read(Path::new(path))?;
    let value = text.lines().find_map(|line| line.strip_prefix(name))?;
    value.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kib| kib << 10)
}

fn least(read: Read<'_>, data: Option<u64>, address_space: Option<u64>) -> Option<u64> {
    let field = |path, name| bytes_in(read, path, name);
    let usable = |limit: u64| {
        let code = ["VmExe:", "VmLib:"].map(|name| field("/proc/self/status", name).unwrap_or(0));
        whole_arenas(limit.saturating_sub(code.iter().sum()))
    };
    let machine = field("/proc/meminfo", "MemTotal:");
    let data = data.map(|limit| limit - UNTOUCHED_BYTES_MAX.min(limit / 3));
    [of_control_groups(read), data, address_space.map(usable), machine].into_iter().flatten().min()
}

/// The part of an address space that the allocator can reserve. It loses memory in the rest.
fn whole_arenas(bytes: u64) -> u64 {
    match bytes.saturating_sub(UNMANAGED_BYTES) / ARENA_BYTES_MIN {
        0 => bytes,
        arenas => arenas * ARENA_BYTES_MIN,
    }
}

/// The least limit of the process's control group and those above it, in version 1 or 2.
///
/// In a container the path of the group may not exist. Its limit is then at the root, where the
/// walk ends.
fn of_control_groups(read: Read<'_>) -> Option<u64> {
    let of_line = |line: &str| {
        let (controllers, group) = line.split_once(':')?.1.split_once(':')?;
        let (root, files): (_, &[&str]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|name| name == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => return None,
        };
        let groups = Path::new(group.trim_start_matches('/')).ancestors();
        let paths = groups
            .flat_map(|group| files.iter().map(move |file| Path::new(root).join(group).join(file)));
        paths.filter_map(|path| read(&path)?.trim().parse::<u64>().ok()).min()
    };
    read(Path::new("/proc/self/cgroup"))?.lines().filter_map(of_line).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(files: &[(&str, &str)], data: Option<u64>, address_space: Option<u64>) -> Option<u64> {
        let find = |path: &Path| files.iter().find(|(name, _)| Path::new(name) == path);
        least(&|path| find(path).map(|(_, text)| (*text).to_owned()), data, address_space)
    }

    #[test]
    fn the_least_of_all_limits_counts() {
        let machine = ("/proc/meminfo", "MemTotal:   8 kB\nMemFree: 1 kB\n");
        assert_eq!(limit(&[], None, None), None);
        assert_eq!(limit(&[machine], Some(15_000), None), Some(8192));
        assert_eq!(limit(&[machine], Some(9000), None), Some(6000));
        assert_eq!(limit(&[], Some(1024 << 20), None), Some(960 << 20));
        let status = ("/proc/self/status", "VmExe:\t 3 kB\nVmLib:\t 1 kB\n");
        assert_eq!(limit(&[machine, status], None, Some(9000)), Some(9000 - 4096));
        assert_eq!(limit(&[status], None, Some(400 << 20)), Some(256 << 20));
    }

    #[test]
    fn a_control_group_is_limited_by_those_above_it() {
        let second = [
            ("/proc/self/cgroup", "0::/a/b\n"),
            ("/sys/fs/cgroup/a/b/memory.max", "max\n"),
            ("/sys/fs/cgroup/a/memory.max", "500\n"),
        ];
        assert_eq!(limit(&second, None, None), Some(500));
        let first = [
            ("/proc/self/cgroup", "5:cpu:/x\n4:memory:/docker/abc\n0::/\n"),
            ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "600\n"),
        ];
        assert_eq!(limit(&first, None, None), Some(600));
    }
}
