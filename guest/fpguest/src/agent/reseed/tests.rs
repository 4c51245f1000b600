//! Runs programs of this host with the library. Each test has a mount namespace, whose `/etc` and `/run` are like a guest's.

use std::{fs, path::Path, process::Command};

use super::{library, preload::Preload};
use crate::state_directory::IN_RUN;

const PRELOAD: Preload = Preload(IN_RUN);

/// Runs a script in an empty directory, and returns all its output. `prepare` runs first. Then `/run` has the library,
/// and the directory `etc` has the link to it.
fn beside_library(prepare: &str, script: &str) -> String {
    let root = tempfile::tempdir().unwrap();
    let inside = |path: &Path| root.path().join(path.strip_prefix("/").unwrap());
    library::fill(&inside(&PRELOAD.home())).unwrap();
    PRELOAD.write_list(&inside(&PRELOAD.list())).unwrap();
    fs::create_dir(root.path().join("etc")).unwrap();
    PRELOAD.link(root.path()).unwrap();

    let all = format!("exec 2>&1; {prepare}\nmount --bind run /run\n{script}");
    let output = Command::new("unshare")
        .args(["--map-root-user", "--mount", "--net", "sh", "-ec", &all])
        .current_dir(root.path())
        .env("RESEED_COUNTER", PRELOAD.home().join(library::COUNTER))
        .env("RESEED_LIBRARY", PRELOAD.entry())
        .env("REPOSITORY", concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))
        .output()
        .unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{printed}");
    printed
}

/// Like [`beside_library`], but each program of `script` loads the library.
fn with_library(prepare: &str, script: &str) -> String {
    let link = "cp -a /etc/ld.so.cache /etc/alternatives etc; mount --bind etc /etc";
    beside_library(prepare, &format!("{link}\n{script}"))
}

#[test]
fn the_library_exports_two_functions_which_call_those_that_they_hide() {
    let list = "for build in glibc musl i386; do
        echo $build $(nm -D --defined-only -j /run/.forkypig/reseed/$build/reseed.so 2>/dev/null); done";
    let exports = beside_library("", list);
    assert_eq!(exports, "glibc chroot getpid\nmusl chroot getpid\ni386\n");

    let prepare = r#"echo 'int getpid(void) { return 7; } int chroot(const char *path) { return *path; }' >own.c
        echo 'int getpid(void), chroot(const char *), printf(const char *, ...);
            int main(void) { printf("%d %c ", getpid(), chroot("x")); }' >a.c
        cc -shared -fPIC own.c -o libown.so; cc a.c ./libown.so"#;
    let printed = with_library(prepare, "./a.out; FORKYPIG_RESEED=off ./a.out");
    assert_eq!(printed, "7 x 7 x ");
}

#[test]
fn static_sanitized_and_32_bit_programs_print_as_before() {
    let prepare = r#"echo 'int puts(const char *); int main(void) { puts("fine"); }' >a.c
        echo 'const char *__asan_default_options(void) { return "detect_leaks=0"; }' >options.c
        cc -static a.c -o static
        cc -fsanitize=address a.c options.c -o sanitized
        cc -fsanitize=address -static-libasan a.c options.c -o sanitized-statically
        echo 'void _start(void) { __asm__("int $0x80" : : "a"(1), "b"(0)); }' >exit.c
        cc -m32 -nostdlib -pie -fPIE exit.c -o 32-bit"#;
    let script = "grep -c -m 1 reseed.so /proc/self/maps; ./static
        # Older versions of ASan can collide with a program that is loaded at a random address.
        setarch -R ./sanitized; setarch -R ./sanitized-statically; ./32-bit";
    assert_eq!(with_library(prepare, script), "1\nfine\nfine\nfine\n");
}

#[test]
fn a_chroot_without_the_library_gets_no_variable_for_it() {
    let prepare = "mkdir jail; cp --parents /usr/bin/env $(LD_PRELOAD=libm.so.6 ldd /usr/bin/env | grep -o '/[^ ]*') jail; cp -a etc jail";
    let script = "env -i LD_PRELOAD=$RESEED_LIBRARY /usr/sbin/chroot jail /usr/bin/env
        env -i LD_PRELOAD=libm.so.6:$RESEED_LIBRARY /usr/sbin/chroot jail /usr/bin/env";
    assert_eq!(with_library(prepare, script), "LD_PRELOAD=libm.so.6\n");
}

#[test]
fn python_reseeds_only_what_its_program_has_not_seeded() {
    let program = r#"
import os, random
def fork():
    with open(os.environ["RESEED_COUNTER"], "r+b") as counter:
        counter.write(os.urandom(4))
def continues():
    copy = random.Random()
    copy.setstate(random.getstate())
    fork()
    return copy.random() == random.random()
pid = os.getpid()
print(continues(), end=" ")
random.seed(42)
print(continues(), end=" ")
random.seed()
print(continues(), end=" ")
fork()
state, value = random.getstate(), random.random()
random.setstate(state)
print(random.random() == value, continues(), os.getpid() == pid)
"#;
    let run = "/usr/bin/python3 program.py";
    let printed = with_library(
        &format!("echo '{program}' >program.py"),
        &format!("{run}; FORKYPIG_RESEED=off {run}"),
    );
    assert_eq!(
        printed,
        "False True False True True True\nTrue True True True True True\n"
    );
}

#[test]
fn python_is_reseeded_however_it_was_started() {
    let prepare = "cp $REPOSITORY/tests/programs/clone.py .; cp /usr/bin/python3 renamed";
    let script = "for start in python3 'python3 -X dev' 'PYTHONMALLOC=debug python3' 'python3 -IS' ./renamed \\
            '/lib64/ld-linux-x86-64.so.2 /usr/bin/python3' 'FORKYPIG_RESEED=off python3'; do
        unshare --pid --fork env PATH=/usr/bin $start clone.py 'random.random()' 'tempfile.mktemp()' 'ssl.RAND_bytes(8)' 'os.getpid()'
    done";
    let unchanged = "random.random() tempfile.mktemp() ssl.RAND_bytes(8) os.getpid()\n";
    let expected = "os.getpid()\n".repeat(6) + unchanged;
    assert_eq!(with_library(prepare, script), expected);
}

/// Needs the programs that `deploy/deps.sh --test` installs.
#[test]
fn other_peoples_programs_behave_as_without_the_library() {
    let script = "ip link set lo up; cd $REPOSITORY; .local/python/bin/python -m pytest -q -p no:cacheprovider tests/programs";
    let report = beside_library("", script);
    assert!(report.contains(" passed"), "{report}");
}
