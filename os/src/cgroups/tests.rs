//! Tests of control groups. Most use plain directories; one starts a process in a real group.

use super::*;
use crate::{process::Process, sys::spawn::Spawn};

fn limits() -> Limits {
    Limits {
        cpu_percent: Some(150),
        memory_bytes: Some(64 << 20),
        pids: Some(64),
    }
}

/// Creates a directory that looks like a control group with the given controllers.
fn fake(controllers: &str) -> tempfile::TempDir {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("cgroup.controllers"), controllers).unwrap();
    fs::write(dir.path().join("cgroup.subtree_control"), "").unwrap();
    dir
}

#[test]
fn limits_are_written_in_the_format_of_the_kernel() {
    let settings: Vec<_> = limits()
        .settings()
        .into_iter()
        .map(|setting| (setting.file, setting.value))
        .collect();
    assert_eq!(
        settings,
        [
            ("cpu.max", "150000 100000".to_owned()),
            ("memory.max", "67108864".to_owned()),
            ("pids.max", "64".to_owned())
        ]
    );
    assert!(Limits::default().settings().is_empty());
}

#[test]
fn limits_that_a_group_does_not_have_are_found() {
    let group = fake("");
    let files = |group: Option<&Path>| -> Vec<_> {
        unset_limits(group, &limits())
            .into_iter()
            .map(|setting| setting.file)
            .collect()
    };
    assert_eq!(files(None), ["cpu.max", "memory.max", "pids.max"]);
    fs::write(group.path().join("cpu.max"), "150000 100000\n").unwrap();
    fs::write(group.path().join("memory.max"), "max\n").unwrap();
    assert_eq!(files(Some(group.path())), ["memory.max", "pids.max"]);
}

#[test]
fn controllers_are_enabled_once() {
    let group = fake("cpuset cpu pids hugetlb");
    enable_controllers(group.path()).unwrap();
    // The kernel would add each word to a list. This plain file just contains the last word.
    let control = group.path().join("cgroup.subtree_control");
    assert_eq!(fs::read_to_string(&control).unwrap(), "+pids");
    fs::write(&control, "cpu pids").unwrap();
    enable_controllers(group.path()).unwrap();
    assert_eq!(fs::read_to_string(&control).unwrap(), "cpu pids");
}

#[test]
fn only_an_exceeded_group_limit_counts_as_out_of_memory() {
    let group = fake("");
    let with = |events: &str| {
        fs::write(group.path().join("memory.events"), events).unwrap();
        ran_out_of_memory(group.path())
    };
    assert!(!ran_out_of_memory(group.path()));
    assert!(with("low 0\nmax 7\noom 1\noom_kill 1\noom_group_kill 0\n"));
    assert!(!with("low 0\nmax 0\noom 0\noom_kill 1\n"));
    assert!(!with("low 0\nmax 9\noom 1\noom_kill 0\n"));
}

#[test]
fn paths_of_groups_are_parsed() {
    assert_eq!(own_path("8:pids:/\n0::/a/b\n"), Some("/a/b"));
    assert_eq!(own_path("8:pids:/\n"), None);
}

#[test]
fn without_groups_all_limits_are_reported_as_not_enforced() {
    let cgroups = Cgroups::none(NoCgroup::NotMounted);
    let reported = cgroups.not_enforced(std::process::id(), &limits());
    assert_eq!(reported.len(), 3);
    assert_eq!(
        reported[1],
        "the memory limit is not enforced: cgroup v2 is not mounted"
    );
    assert!(cgroups.not_enforced(1, &Limits::default()).is_empty());
    assert!(cgroups.prepare("x", &limits()).unwrap().is_none());
    let folder = tempfile::tempdir().unwrap();
    let wrong = Cgroups::open(Some(folder.path()), "x");
    assert!(wrong.controllers().is_err());
}

#[test]
fn a_new_group_gets_the_limits_that_have_a_controller() {
    let parent = fake("");
    let cgroups = Cgroups {
        agent_group: Ok(AgentCgroup {
            mount: parent.path().to_owned(),
            path: parent.path().to_owned(),
            controllers: ["cpu", "pids"].map(String::from).into(),
        }),
        ended: Mutex::default(),
    };
    let group = parent.path().join("vm");
    fs::create_dir(&group).unwrap();
    fs::write(group.join("cgroup.procs"), "").unwrap();

    cgroups.prepare("vm", &Limits::default()).unwrap().unwrap();
    let max_threads = fs::read_to_string(group.join("pids.max")).unwrap();
    assert_eq!(max_threads, DEFAULT_MAX_THREADS);

    cgroups.prepare("vm", &limits()).unwrap().unwrap();
    let unset = unset_limits(Some(&group), &limits());
    let reasons: Vec<_> = unset
        .iter()
        .map(|setting| cgroups.why_unset(setting))
        .collect();
    assert_eq!(reasons, ["cgroup v2 has no memory controller here"]);
}

/// Needs a writable cgroup v2, with any controllers or none: a process starts inside its group, its reported limits are
/// those of the kernel, and no group is left at the end.
#[tokio::test]
async fn a_process_is_started_in_its_group() {
    let name = format!("fpagent-test-{}", std::process::id());
    let cgroups = Cgroups::open(None, &name);
    let controllers = cgroups
        .controllers()
        .expect("this test needs a writable cgroup v2");

    let limits = Limits {
        pids: Some(20),
        ..limits()
    };
    let group = cgroups.prepare("one", &limits).unwrap().unwrap();
    let path = group.path.clone();
    let output = File::options().write(true).open("/dev/null").unwrap();
    let process = Process::start(Spawn {
        oom_score: Some(123),
        group: Some(group.procs.try_clone().unwrap()),
        ..Spawn::new("sleep", &["60"], output)
    })
    .unwrap();

    let pid = process.id().pid;
    assert_eq!(cgroups.of(pid), Some(path.clone()));
    let score = fs::read_to_string(format!("/proc/{pid}/oom_score_adj")).unwrap();
    assert_eq!(score.trim(), "123");
    let unenforced = cgroups.not_enforced(pid, &limits);
    assert_eq!(unenforced.len(), 3 - controllers.len(), "{unenforced:?}");

    // A process without limits has a group as well.
    let other = cgroups.prepare("two", &Limits::default()).unwrap().unwrap();
    if controllers.contains(&"pids") {
        let most = fs::read_to_string(other.path.join("pids.max")).unwrap();
        assert_eq!(most.trim(), DEFAULT_MAX_THREADS);
    }
    cgroups.remove(&other.path);
    assert!(!other.path.exists());

    // The group is still in use. It is removed later.
    cgroups.remove(&path);
    assert!(path.exists());
    process.kill().unwrap();
    process.wait().await.unwrap();
    let next = cgroups.prepare("three", &limits).unwrap().unwrap();
    assert!(!path.exists() && next.path.exists());

    let root = path.parent().unwrap().to_owned();
    drop(cgroups);
    assert!(!root.exists());
}

#[test]
fn only_the_subgroup_of_a_service_shows_a_delegation() {
    assert_eq!(
        delegated_unit("/system.slice/fpagent.service/agent"),
        Some("system.slice/fpagent.service")
    );
    for own in [
        "/",
        "/agent",
        "/system.slice/fpagent.service",
        "/docker/agent",
    ] {
        assert_eq!(delegated_unit(own), None, "{own}");
    }
}

#[test]
fn the_vms_of_a_service_have_a_unit_beside_it() {
    for own in [
        "/system.slice/fpagent.service",
        "/system.slice/fpagent.service/agent",
    ] {
        assert_eq!(
            unit_of_vms(own).unwrap(),
            "system.slice/fpagent-vms.service"
        );
    }
    assert_eq!(unit_of_vms("/user.slice/session-1.scope"), None);
}
