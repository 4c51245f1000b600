//! Runs programs of this host with the library. Each test has a mount namespace, whose `/etc` and `/run` are like a guest's.

use std::{fs, path::Path, process::Command};

use super::{homes, library, preload::IN_GUEST};

/// Runs `prepare` without the library and then `script` with it, both in an empty directory. Returns all their output.
fn with_library(prepare: &str, script: &str) -> String {
    let root = tempfile::tempdir().unwrap();
    let inside = |path: &str| root.path().join(&path[1..]);
    library::fill(&inside(homes::IN_GUEST)).unwrap();
    IN_GUEST.write_list(&inside(IN_GUEST.list)).unwrap();
    fs::create_dir(inside("/etc")).unwrap();
    IN_GUEST.link(root.path()).unwrap();

    let all = format!(
        "exec 2>&1; {prepare}
        cp -a /etc/ld.so.cache /etc/alternatives etc; mount --bind run /run; mount --bind etc /etc
        {script}"
    );
    let output = Command::new("unshare")
        .args(["--map-root-user", "--mount", "sh", "-ec", &all])
        .current_dir(root.path())
        .env("COUNTER", Path::new(homes::IN_GUEST).join(library::COUNTER))
        .env("ENTRY", IN_GUEST.entry())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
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
    let script = "env -i LD_PRELOAD=$ENTRY /usr/sbin/chroot jail /usr/bin/env
        env -i LD_PRELOAD=libm.so.6:$ENTRY /usr/sbin/chroot jail /usr/bin/env";
    assert_eq!(with_library(prepare, script), "LD_PRELOAD=libm.so.6\n");
}

#[test]
fn python_reseeds_only_what_its_program_has_not_seeded() {
    let program = r#"
import os, random
def fork():
    with open(os.environ["COUNTER"], "r+b") as counter:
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
