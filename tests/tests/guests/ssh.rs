//! OpenSSH's own programs, with guests that have no SSH server.

use harness::{cluster::Cluster, fixtures::Fixture, guests::boot, pages::Page, users::Users};

/// Makes all programs use the settings of `ssh-config`. OpenSSH would ignore `$HOME`.
const SETUP: &str = r#"
exec 9>&2
BASH_XTRACEFD=9
fpagent ssh-config >config
ssh() { command ssh -F config "$@"; }
scp() { command scp -F config "$@"; }
equal() { [ "$1" = "$2" ]; }
"#;

#[test]
fn ssh_scp_and_sftp_reach_a_fork_on_another_node() -> anyhow::Result<()> {
    const SCRIPT: &str = r#"
fpagent fork p --name v --node node2
equal "$(echo input | ssh v.fp 'echo $(hostname) $PWD $(cat)' 2>errors)" "v /root input"
[ ! -s errors ]
equal "$(fpagent ssh v 'echo out; echo err >&2; exit 7' 2>errors || echo $?)" $'out\n7'
equal "$(<errors)" err
equal "$(echo 'tty; exit' | ssh -tt v.admin.fp | grep -c ^/dev/pts)" 1
ssh v.fp 'echo ann:x:1000:1000::/tmp:/bin/sh >>/etc/passwd'
equal "$(fpagent ssh ann@v 'id -u; pwd')" $'1000\n/tmp'
! ssh nobody-has-this@v.fp true 2>errors || false
grep 'there is no user' errors
! ssh missing.fp true 2>errors || false
grep 'fpagent: .*missing' errors
equal "$(fpagent ssh v -- -l ann id -u)" 1000

# A shared connection to another machine named v is not used.
fpagent ssh p -- -fN -M -S "$PWD/shared-v" >/dev/null 2>&1
reached=$(fpagent ssh v -- -o "ControlPath $PWD/shared-%h" hostname || true)
ssh -S shared-v -O exit v.fp
equal "$reached" v

mkdir -p 'tree/a folder/empty'
head -c 5M /dev/urandom >tree/large
touch -d 2001-02-03 tree/$'\xff'
chmod 750 tree/large
scp -rp tree v.fp:copy
scp -rp v.fp:copy back
diff -r tree back
equal "$(stat -c '%a %Y' back/{large,$'\xff'})" "$(stat -c '%a %Y' tree/{large,$'\xff'})"
! scp tree/large ann@v.fp:/etc/ 2>errors || false
grep 'Permission denied' errors
printf '%s\n' 'rename copy/large moved' 'ln -s moved link' 'rmdir "copy/a folder/empty"' 'ls -l' |
    sftp -F config -b - v.fp | grep -E '^-rwxr-x--- .* 5242880 .* moved$'
ssh v.fp cat link | cmp - tree/large

ssh v.fp 'httpd -p 8000 -h /root'
ssh -fN -M -S control -o ExitOnForwardFailure=yes -L "$PWD/port:localhost:8000" v.fp >/dev/null 2>&1
trap 'ssh -S control -O exit v.fp' EXIT
curl -sS --unix-socket port http://v/moved | cmp - tree/large

fpagent fork p --name sleeper --sleep-after 1s
for _ in {1..300}; do [ "$(fpagent vm show sleeper -o json | jq -r .state)" != suspended ] || break; sleep 0.2; done
equal "$(fpagent vm show sleeper -o json | jq -r .state)" suspended
equal "$(ssh sleeper.fp hostname)" sleeper

# A fork does not take a part of a session's input for all of it.
{ echo part; fpagent exec v -- sh -c 'until [ -s part ]; do sleep 0.1; done'; fpagent fork v --name cut >&2; } |
    ssh v.fp 'cat >part && touch whole'
ssh v.fp test -e whole
ssh cut.fp 'ls -l /proc/$PPID/fd | grep -F "$(readlink /proc/$(pidof cat)/fd/0)" && test ! -e whole && pidof cat'

# A client that is killed hangs up its terminal.
! timeout 5 ssh -tt -F config v.fp sleep 777 || false
for _ in {1..50}; do ssh v.fp '! ps | grep "[s]leep 777"' && exit; sleep 0.2; done
false
"#;

    let cluster = Cluster::with_guests(2)?;
    boot(&cluster, 1, &[("p", &["--node", "node1"])])?;
    Page::of(&format!("{SETUP}{SCRIPT}")).run(&cluster)?;

    let users = Users::of(
        &cluster,
        &[("vera", "viewer", "admin"), ("otto", "operator", "admin")],
    )?;
    let node = cluster.node(1);
    users.run(node, "otto", &["ssh", "v", "true"])?.success()?;
    let refused = users.run(node, "vera", &["ssh", "v", "true"])?;
    assert!(
        refused.code == 255 && refused.err.contains("operator"),
        "{}",
        refused.err
    );
    Ok(())
}

#[test]
fn rsync_and_git_reach_a_vm() -> anyhow::Result<()> {
    const SCRIPT: &str = r#"
fpagent cp "$(command -v rsync)" v:/usr/local/bin/
tar -chP $(ldd "$(command -v rsync)" | grep -o '/[^ ]*') | fpagent exec v -i -- tar -xP --skip-old-files

mkdir tree
head -c 20M /dev/urandom >tree/large
rsync -ae 'ssh -F config' tree/ v.fp:copy
echo more >>tree/large
rsync -ae 'ssh -F config' --stats tree/ v.fp:copy | grep -E '^Literal data: [0-9,]{1,6} '
rsync -ae 'ssh -F config' v.fp:copy/ back
diff -r tree back

export GIT_SSH_COMMAND="ssh -F $PWD/config"
ssh v.fp git init -q --bare -b main shared
git init -q -b main tree
git -C tree add large
git -C tree -c user.name=Test -c user.email=test@example.org commit -qm first
git -C tree push -q v.fp:shared main
git clone -q v.fp:shared clone
cmp tree/large clone/large
"#;

    let cluster = Cluster::start(1)?;
    cluster.fork_fixture(Fixture::Debian, "--name v")?;
    Page::of(&format!("{SETUP}{SCRIPT}"))
        .run(&cluster)
        .map(drop)
}
