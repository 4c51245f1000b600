//! Names the images that are imported on demand, so that the command line and the nodes find each other's.
//!
//! A name is `LABEL-SOURCE-VERSION`: the end of the reference, a hash of all of it, and the start of the container
//! image's id. A tag that has moved so becomes another image, and the VMs of the earlier one continue.

use std::path::Path;

use sha2::{Digest as _, Sha256};

/// Longest label that leaves room for the other parts, and for a number after them.
const MAX_LABEL: usize = 36;
/// Characters of the hash. Their 60 bits keep a crafted reference from standing in for another.
const SOURCE_CHARS: usize = 12;
const VERSION_CHARS: usize = 8;
const BASE32: &[u8; 32] = b"0123456789abcdefghjkmnpqrstvwxyz";

/// What the names of all images from one source begin with.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NamePrefix(String);

impl NamePrefix {
    /// The prefix for `[REGISTRY/]NAME[:TAG][@DIGEST]`. Defaults that are written out do not change it.
    pub fn of_reference(reference: &str) -> Self {
        let reference = reference.strip_suffix(":latest").unwrap_or(reference);
        let (registry, path) = match reference.split_once('/') {
            Some((host, path)) if host.contains(['.', ':']) || host == "localhost" => (host, path),
            _ => ("docker.io", reference),
        };
        let library = if registry == "docker.io" && !path.contains('/') {
            "library/"
        } else {
            ""
        };

        let tagged = path.split_once('@').map_or(path, |(tagged, _)| tagged);
        Self::new(tagged, &format!("docker://{registry}/{library}{path}"))
    }

    /// The prefix for an archive or a folder. `path` is absolute.
    pub fn of_file(path: &Path, tag: Option<&str>) -> Self {
        let source = format!("{}:{}", path.display(), tag.unwrap_or_default());
        Self::new(&source, &source)
    }

    fn new(path: &str, source: &str) -> Self {
        let last = path.rsplit('/').next().unwrap_or_default();
        let label = last
            .to_ascii_lowercase()
            .replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
        // The images of an evaluation differ at the ends of their names.
        let label = label[label.len().saturating_sub(MAX_LABEL)..].trim_matches('-');

        let hash: String = Sha256::digest(source)
            .iter()
            .take(SOURCE_CHARS)
            .map(|byte| char::from(BASE32[usize::from(byte % 32)]))
            .collect();
        Self(
            format!("{label}-{hash}-")
                .trim_start_matches('-')
                .to_owned(),
        )
    }

    /// Returns whether an image of this name is from the source.
    pub fn matches(&self, name: &str) -> bool {
        name.starts_with(&self.0)
    }

    /// The name for the container image with the id `sha256:HEX`.
    pub fn name(&self, id: &str) -> String {
        format!(
            "{}{:.VERSION_CHARS$}",
            self.0,
            id.trim_start_matches("sha256:")
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_spellings_of_one_reference_share_a_prefix() {
        let of = NamePrefix::of_reference;

        for same in [
            "nginx:latest",
            "library/nginx",
            "docker.io/nginx",
            "docker.io/library/nginx:latest",
        ] {
            assert_eq!(of("nginx"), of(same));
        }
        for other in ["nginx:1", "ann/nginx", "localhost/nginx", "nginx@sha256:ab"] {
            assert_ne!(of("nginx"), of(other));
        }
        assert_ne!(of("docker.io/a.test/nginx"), of("a.test/nginx"));
    }

    #[test]
    fn names_are_valid_and_never_change() {
        let id = "sha256:0123456789abcdef";
        assert_eq!(
            NamePrefix::of_reference("nginx:stable").name(id),
            "nginx-stable-8n0629fbgw7j-01234567"
        );

        for file in ["/", "/_ä", &"X.".repeat(99)] {
            let name = NamePrefix::of_file(file.as_ref(), None).name(id);
            credentials::names::check_name(&format!("{name}-1000")).unwrap();
        }
    }
}
