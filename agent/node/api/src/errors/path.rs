//! Why a call on a file in a volume has failed.

use proto::v1::Reason;
use rustix::io::Errno;
use tonic::Code;

#[derive(Debug, thiserror::Error)]
#[error("{path}: {}", self.problem())]
pub struct PathError {
    pub path: String,
    pub errno: Errno,
}

impl PathError {
    fn problem(&self) -> String {
        let text = match self.errno {
            Errno::NOENT | Errno::STALE => "there is no such file or directory",
            Errno::NOTDIR => "a part of the path is not a directory",
            Errno::EXIST => "it exists already",
            Errno::ISDIR => "this is a directory",
            Errno::NXIO => "this is a device, a pipe or a socket",
            Errno::NOTEMPTY => "the directory is not empty",
            Errno::LOOP => "the path has too many links",
            Errno::NAMETOOLONG => "a name or the path is too long, or the directories are too deep",
            Errno::NODATA => "the file became shorter while it was read",
            Errno::NOSPC | Errno::DQUOT | Errno::FBIG => "the volume is full",
            Errno::ROFS => "the volume is read-only",
            other => return other.to_string(),
        };
        text.to_owned()
    }

    pub(super) fn class(&self) -> (Code, Reason) {
        match self.errno {
            Errno::NOENT | Errno::STALE | Errno::NOTDIR => (Code::NotFound, Reason::NotFound),
            Errno::EXIST => (Code::AlreadyExists, Reason::NameTaken),
            // HTTP clients would take RESOURCE_EXHAUSTED for a rate limit, and upload again.
            Errno::NOSPC | Errno::DQUOT | Errno::FBIG => (Code::OutOfRange, Reason::DiskFull),
            Errno::ACCESS | Errno::PERM | Errno::ROFS => {
                (Code::PermissionDenied, Reason::NotAllowed)
            }
            Errno::IO => (Code::Internal, Reason::WorkFailed),
            _ => (Code::FailedPrecondition, Reason::WrongState),
        }
    }

    pub(super) fn hint(&self) -> &'static str {
        match self.class().1 {
            Reason::DiskFull => "delete files, or raise the limit with `fpagent volume resize`",
            Reason::NameTaken => "replace it, or choose another name",
            Reason::NotAllowed if self.errno == Errno::ROFS => {
                "its owner allows writing with `fpagent share volume --writable`, unless it is a read-only directory of a host"
            }
            Reason::NotAllowed | Reason::WorkFailed => "check the volume's directory on its host",
            _ => "check the path, which begins at the volume's root",
        }
    }
}
