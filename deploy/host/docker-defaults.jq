# Changes the output of `runc spec` into the configuration of a `docker run` without options. $profile is Docker's
# seccomp profile, $root the root directory, and the positional arguments are the command.

def capabilities: [
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE", "NET_RAW", "SETFCAP",
    "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT"
    | "CAP_" + .
];

# A rule of the profile can depend on capabilities and on the architecture.
def applies:
    (.includes.caps // []) - capabilities == []
    and ((.excludes.caps // []) | . - capabilities == .)
    and (.includes.arches // ["amd64"] | index("amd64") != null)
    and (.excludes.arches // [] | index("amd64") == null);

.root = {path: $root}
| .process += {
    terminal: false,
    args: $ARGS.positional,
    noNewPrivileges: false,
    rlimits: [],
    capabilities: {bounding: capabilities, effective: capabilities, permitted: capabilities}
}
| .linux.seccomp = {
    defaultAction: $profile[0].defaultAction,
    architectures: ["SCMP_ARCH_X86_64"],
    syscalls: [$profile[0].syscalls[] | select(applies) | {names, action, args, errnoRet}]
}
