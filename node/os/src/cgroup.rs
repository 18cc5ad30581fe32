//! Finds this process's cgroups and their memory limit, as set by containers and services.
//!
//! CPU limits are not handled here, because the standard library's `available_parallelism` respects them.

use std::{
    iter,
    path::{Path, PathBuf},
};

/// The limit files: two in cgroup v2, where `memory.high` throttles, and one in v1.
const LIMITS: [&str; 3] = ["memory.max", "memory.high", "memory.limit_in_bytes"];

/// The lowest limit of this process's cgroup and its visible ancestors, in bytes.
pub fn memory_limit() -> Option<u64> {
    memory_limit_by(|file| crate::procfs::read(file))
}

fn memory_limit_by(read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let files = folders_by("memory", &read).into_iter().flat_map(|folder| LIMITS.map(|limit| folder.join(limit)));
    // Without a limit, cgroup v2 reports `max` and v1 a very large number.
    files.filter_map(|file| read(&file)?.trim().parse().ok()).min()
}

/// The folders of this process's group and of its ancestors, in every hierarchy that may have `controller`.
pub(crate) fn folders(controller: &str) -> Vec<PathBuf> {
    folders_by(controller, |file| crate::procfs::read(file))
}

fn folders_by(controller: &str, read: impl Fn(&Path) -> Option<String>) -> Vec<PathBuf> {
    let groups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    let mounts = read(Path::new("/proc/self/mountinfo")).unwrap_or_default();
    mounts.lines().filter_map(|mount| group_folders(controller, mount, &groups)).flatten().collect()
}

/// The cgroup folders under one `mountinfo` entry, innermost first.
fn group_folders(controller: &str, mount: &str, groups: &str) -> Option<impl Iterator<Item = PathBuf> + use<>> {
    // An entry is `ID PARENT DEVICE ROOT MOUNT_POINT ... - TYPE SOURCE OPTIONS`.
    let (before, after) = mount.split_once(" - ")?;
    let mut mount_fields = before.split(' ').skip(3);
    let root = mount_fields.next()?;
    let top = PathBuf::from(mount_fields.next()?);
    let mut file_system_fields = after.split(' ');
    let version = file_system_fields.next()?;
    let options = file_system_fields.next_back()?;
    let has_controller = |controllers: &str| controllers.split(',').any(|name| name == controller);
    let group = groups.lines().find_map(|line| {
        let (_hierarchy, rest) = line.split_once(':')?;
        let (controllers, path) = rest.split_once(':')?;
        let is_shown = match version {
            "cgroup2" => controllers.is_empty(),
            "cgroup" => has_controller(options) && has_controller(controllers),
            _ => false,
        };
        is_shown.then_some(Path::new(path))
    })?;
    // A container may see only its own group, while `/proc` gives the host's path for it.
    let inside = group.strip_prefix(root).ok().filter(|inside| !inside.starts_with("..")).unwrap_or(Path::new(""));
    let outwards = iter::successors(Some(top.join(inside)), |folder| folder.parent().map(Path::to_owned));
    Some(outwards.take_while(move |folder| folder.starts_with(&top)))
}

#[cfg(unix)]
#[cfg(test)]
mod tests {
    use super::*;

    const V1: &str = "\
        32 23 0:29 / /sys/fs/cgroup rw - tmpfs tmpfs rw,mode=755\n\
        33 32 0:30 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n\
        36 32 0:33 / /sys/fs/cgroup/memory rw,relatime shared:9 - cgroup cgroup rw,memory\n";
    const V2: &str = "30 23 0:26 / /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n";

    #[track_caller]
    fn check(groups: &str, mounts: &str, files: &[(&str, &str)], expected: Option<u64>) {
        let read = |path: &Path| match path.to_str()? {
            "/proc/self/cgroup" => Some(groups.to_owned()),
            "/proc/self/mountinfo" => Some(mounts.to_owned()),
            path => files.iter().find(|(file, _)| *file == path).map(|(_, text)| format!("{text}\n")),
        };
        assert_eq!(memory_limit_by(read), expected);
    }

    #[test]
    fn the_lowest_limit_of_all_ancestors_applies() {
        let service = "0::/system.slice/coel.service\n";
        let limits = |own, high, around| {
            [
                ("/sys/fs/cgroup/system.slice/coel.service/memory.max", own),
                ("/sys/fs/cgroup/system.slice/coel.service/memory.high", high),
                ("/sys/fs/cgroup/system.slice/memory.max", around),
            ]
        };
        check(service, V2, &limits("max", "max", "max"), None);
        check(service, V2, &limits("3000", "max", "max"), Some(3000));
        check(service, V2, &limits("3000", "2000", "max"), Some(2000));
        check(service, V2, &limits("3000", "max", "1000"), Some(1000));
        let other = [("/sys/fs/cgroup/user.slice/memory.max", "5"), ("/sys/fs/memory.max", "5")];
        check(service, V2, &other, None);
    }

    #[test]
    fn cgroup_v1_uses_the_memory_hierarchy() {
        let groups = "8:pids:/\n4:memory:/docker/abc\n1:cpu,cpuacct:/docker/cpu\n0::/\n";
        check(groups, V1, &[("/sys/fs/cgroup/memory/docker/abc/memory.limit_in_bytes", "4096")], Some(4096));
        check(groups, V1, &[("/sys/fs/cgroup/memory/memory.limit_in_bytes", "9000")], Some(9000));
        check(groups, V1, &[("/sys/fs/cgroup/cpu/docker/cpu/memory.limit_in_bytes", "1")], None);
    }

    #[test]
    fn a_containers_limit_is_found_at_the_mount_root() {
        let own = [("/sys/fs/cgroup/memory.max", "7000")];
        check("0::/\n", V2, &own, Some(7000));
        check("0::/../other\n", V2, &own, Some(7000));
        let bound = V2.replace(" / ", " /docker/abc ");
        check("0::/docker/abc\n", &bound, &own, Some(7000));
        check("0::/docker/abc/inner\n", &bound, &[("/sys/fs/cgroup/inner/memory.max", "6000")], Some(6000));
    }

    #[test]
    fn missing_or_malformed_files_mean_no_limit() {
        assert_eq!(memory_limit_by(|_| None), None);
        for (groups, mounts) in [("", ""), ("x", "y - z"), ("0::", "1 2 3 - cgroup2 c rw"), ("4:memory", V1)] {
            check(groups, mounts, &[], None);
        }
        check("0::/\n", V2, &[("/sys/fs/cgroup/memory.max", "-3")], None);
    }
}
