//! The error of the value parsers. clap prints it after the name of the argument.

/// An invalid value of an argument. Strings hold the invalid part of the input.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ValueError {
    #[error(transparent)]
    Unit(#[from] units::ParseError),
    #[error("must be more than 0")]
    ZeroSize,
    #[error("must be longer than 0")]
    ZeroTime,
    #[error("must be 1 to 58 letters, digits, '-' or '_'")]
    RequestId,
    #[error("{0:?} is not KEY=VALUE")]
    Label(String),
    #[error("{0:?} is neither KEY=VALUE nor KEY-")]
    LabelChange(String),
    #[error("must be running, ready, exit or port:1 to port:65535")]
    Wait,
    #[error("only TCP ports can be published, not UDP")]
    Udp,
    #[error("{0:?} is not supported: only TCP ports can be published")]
    Protocol(String),
    #[error("{0:?} is not a port: ports are 1 to 65535")]
    Port(String),
    #[error("the address cannot be chosen: write NODE_PORT:PORT")]
    PublishedAddress,
    #[error("{0:?} is neither LOCAL:GUEST nor ADDRESS:LOCAL:GUEST")]
    PortPair(String),
    #[error("the guest's port must be 1 to 65535")]
    ZeroGuestPort,
    #[error("has other characters than hexadecimal digits")]
    NotHexadecimal,
    #[error("a SHA-256 has 64 digits, this has {}{}", .0, hash_hint(*.0))]
    HashLength(usize),
    #[error("must be like /srv/app=v2, or /srv/app=libraries,v2:ro")]
    Mount,
    #[error("must be a path in the guest and a volume, like /data=work or /data=work:ro")]
    VolumeMount,
    #[error("{0:?} is a directory, not the name of a volume: see `fpagent volume --help`")]
    FolderAsVolume(String),
    #[error("must begin with /")]
    RelativePath,
    #[error("must be a number above 0, or `none` for no limit")]
    OperationRate,
    #[error("must be bytes a second, like 50M, or `none` for no limit")]
    ByteRate,
    #[error("must be like 'api.example.org=Authorization: Bearer {{{{SECRET}}}}'")]
    HeaderRule,
    #[error("must be like http://127.0.0.1:7480")]
    GatewayUrl,
    #[error("must be like 1280x800")]
    ScreenSize,
    #[error("must be like web:/srv/app")]
    InGuest,
    #[error("must be numbers, like 1000:1000")]
    Ids,
    #[error("the count must be 1 to {}", domain::MAX_DEVICES)]
    DeviceCount,
}

/// Names the hash function whose results have this number of digits, if there is a common one.
fn hash_hint(digits: usize) -> &'static str {
    match digits {
        128 => "; this is a SHA-512",
        40 => "; this is a SHA-1",
        32 => "; this is an MD5 sum",
        _ => "",
    }
}
