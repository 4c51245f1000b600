//! SSH host keys for guests that need new keys in each fork, in OpenSSH's formats (its `PROTOCOL.key`, and RFC 8709).

use base64::{Engine as _, engine::general_purpose::STANDARD};
use guest::channel::message::HostKeys;
use ring::{
    rand::{SecureRandom as _, SystemRandom},
    signature::{Ed25519KeyPair, KeyPair as _},
};
use zeroize::Zeroizing;

const ALGORITHM: &str = "ssh-ed25519";
const COMMENT: &str = "forkypig";

/// No keys could be created.
#[derive(Debug, thiserror::Error)]
#[error("the host has no random numbers")]
pub struct KeysError;

/// Creates new host keys. This takes about 50 µs, so keys need not be prepared in advance.
pub fn new_host_keys() -> Result<HostKeys, KeysError> {
    let mut seed = Zeroizing::new([0; 32]);
    SystemRandom::new()
        .fill(&mut seed[..])
        .map_err(|_| KeysError)?;
    let pair = Ed25519KeyPair::from_seed_unchecked(&seed[..]).map_err(|_| KeysError)?;
    let point = pair.public_key().as_ref();
    let public = strings(&[ALGORITHM.as_bytes(), point]);

    // Two equal numbers, by which a reader checks the passphrase. There is none.
    let mut private = Zeroizing::new(vec![0; 8]);
    private.extend(&public);
    private.extend(strings(&[&[&seed[..], point].concat(), COMMENT.as_bytes()]));
    let padding = private.len().next_multiple_of(8) - private.len();
    private.extend((1..).take(padding));

    let no_cipher = strings(&[b"none", b"none", b""]);
    let one_key = 1_u32.to_be_bytes();
    let file = STANDARD.encode(
        [
            b"openssh-key-v1\0",
            &no_cipher[..],
            &one_key,
            &strings(&[&public, &private]),
        ]
        .concat(),
    );

    let lines: Vec<_> = file
        .as_bytes()
        .chunks(70)
        .map(String::from_utf8_lossy)
        .collect();
    let label = "OPENSSH PRIVATE KEY-----";
    Ok(HostKeys {
        ed25519: format!(
            "-----BEGIN {label}\n{}\n-----END {label}\n",
            lines.join("\n")
        ),
        ed25519_public: format!("{ALGORITHM} {} {COMMENT}\n", STANDARD.encode(public)),
    })
}

/// Encodes SSH strings: each has its length before it.
fn strings(all: &[&[u8]]) -> Vec<u8> {
    all.iter()
        .flat_map(|string| [&(string.len() as u32).to_be_bytes(), *string].concat())
        .collect()
}

#[cfg(test)]
mod tests {
    use std::{io::Write as _, process::Command};

    use super::*;

    #[test]
    fn openssh_signs_with_the_keys_and_they_are_never_the_same() {
        let (keys, other) = (new_host_keys().unwrap(), new_host_keys().unwrap());
        assert_ne!(keys.ed25519, other.ed25519);
        let folder = tempfile::tempdir().unwrap();
        let mut key = tempfile::NamedTempFile::new_in(&folder).unwrap();
        key.write_all(keys.ed25519.as_bytes()).unwrap();
        let script = r#"ssh-keygen -y -f "$0" && echo x | ssh-keygen -q -Y sign -n test -f "$0" >sig &&
            echo x | ssh-keygen -q -Y check-novalidate -n test -s sig"#;
        let output = Command::new("sh")
            .args(["-c", script])
            .arg(key.path())
            .current_dir(&folder)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        assert_eq!(String::from_utf8_lossy(&output.stdout), keys.ed25519_public);
    }
}
