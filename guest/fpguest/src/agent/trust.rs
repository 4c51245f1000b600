//! Makes the guest's programs trust the egress proxy's authority, which signs for hosts with header rules.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use super::identity::Root;

/// The authority's certificate. Written last, so it also says that the installation is complete.
const CERTIFICATE: &str = "/etc/forkypig/egress-authority.pem";
/// The system's lists of authorities, which curl and git read: of Debian and Alpine, Fedora, and SUSE.
const BUNDLES: [&str; 3] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
];
/// Where these systems take further authorities from when they write their list anew.
const SOURCES: [&str; 3] = [
    "/usr/local/share/ca-certificates/forkypig-egress.crt",
    "/etc/pki/ca-trust/source/anchors/forkypig-egress.crt",
    "/etc/pki/trust/anchors/forkypig-egress.crt",
];
/// Sets the variables for logins through SSH or the console.
const PROFILE: &str = "/etc/profile.d/forkypig-egress.sh";

/// Installs a certificate in PEM. Does nothing if it is empty or already installed.
pub fn install(root: &Root, certificate: &str) -> io::Result<()> {
    if certificate.is_empty()
        || fs::read(root.file(CERTIFICATE)).is_ok_and(|known| known == certificate.as_bytes())
    {
        return Ok(());
    }
    let (bundle, source) = BUNDLES
        .into_iter()
        .zip(SOURCES)
        .find(|(bundle, _)| root.file(bundle).exists())
        .unwrap_or((BUNDLES[0], SOURCES[0]));
    write(&root.file(source), certificate)?;
    match File::options().append(true).open(root.file(bundle)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            write(&root.file(bundle), certificate)?
        }
        file => write!(file?, "\n{certificate}")?,
    }
    let exports = for_bundle(root, certificate.len() as u64)
        .map(|(name, value)| format!("export {name}={value}\n"));
    write(&root.file(PROFILE), &exports.collect::<String>())?;
    write(&root.file(CERTIFICATE), certificate)
}

/// The variables for programs that bring their own list of authorities, such as Node and Python's `certifi`.
pub fn variables(root: &Root) -> impl Iterator<Item = (&'static str, &'static str)> {
    let installed = fs::metadata(root.file(CERTIFICATE)).ok();
    installed
        .into_iter()
        .flat_map(|file| for_bundle(root, file.len()))
}

fn for_bundle(
    root: &Root,
    own_bytes: u64,
) -> impl Iterator<Item = (&'static str, &'static str)> + use<> {
    // These variables replace a program's own list, so the system's list must have the other authorities.
    let bundle = BUNDLES
        .into_iter()
        .find(|bundle| fs::metadata(root.file(bundle)).is_ok_and(|file| file.len() > own_bytes));
    let replacing = bundle
        .into_iter()
        .flat_map(|bundle| [("SSL_CERT_FILE", bundle), ("REQUESTS_CA_BUNDLE", bundle)]);
    replacing.chain([("NODE_EXTRA_CA_CERTS", CERTIFICATE)])
}

/// Writes a file that all users can read, whatever the umask is.
fn write(path: &Path, text: &str) -> io::Result<()> {
    let missing: Vec<PathBuf> = path
        .ancestors()
        .skip(1)
        .take_while(|folder| !folder.exists())
        .map(Into::into)
        .collect();
    for folder in missing.iter().rev() {
        fs::create_dir(folder)?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o755))?;
    }
    fs::write(path, text)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o644))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::identity::temporary;

    #[test]
    fn the_authority_is_added_once_and_replaces_no_list() {
        let (_folder, root) = temporary();
        assert_eq!(variables(&root).count(), 0);
        write(&root.file(BUNDLES[1]), "others").unwrap();
        for _ in 0..2 {
            install(&root, "ours\n").unwrap();
        }
        assert_eq!(
            fs::read_to_string(root.file(BUNDLES[1])).unwrap(),
            "others\nours\n"
        );
        assert!(variables(&root).any(|variable| variable == ("SSL_CERT_FILE", BUNDLES[1])));

        let (_folder, bare) = temporary();
        install(&bare, "ours\n").unwrap();
        assert_eq!(
            variables(&bare).collect::<Vec<_>>(),
            [("NODE_EXTRA_CA_CERTS", CERTIFICATE)]
        );
    }
}
