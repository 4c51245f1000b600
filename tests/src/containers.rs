//! Container images and a registry for tests. skopeo converts and pushes the images, so the formats that the tests read
//! are written by a real tool.

use std::{
    fs,
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::{
    cluster::{Cluster, TIMEOUT, free_port},
    fpagent::{self, Answer},
    image::Image,
    repository, wait_for,
};

/// The registry's user `ann`, with the password `sesame`.
const USERS: &str = "ann:$2b$04$NTSsXwtRnQf2mkzxa5tZwek46fcgtAwUl/sFi49zKjWsJ7xjc9RDa\n";

/// Creates two layers: busybox and bash, and the user `web` with a folder. The second deletes `/gone`.
const LAYERS: &str = r#"
mkdir -p parts/1/usr/bin parts/1/etc parts/2/srv && cd parts
cp "$(command -v busybox)" 1/usr/bin/
ln -f 1/usr/bin/busybox 1/usr/bin/sh && ln -sfn usr/bin 1/bin
printf 'root:x:0:0::/root:/bin/sh\nweb:x:70:71::/srv:/bin/sh\n' >1/etc/passwd && echo web:x:71: >1/etc/group
cp /bin/bash 1/usr/bin/ && cp --parents $(ldd /bin/bash | grep -o '/[^ ]*') 1/
touch 1/gone 2/.wh.gone
tar -cf 1.tar -C 1 . && tar -cf 2.tar --owner 70 --group 71 -C 2 .
"#;

/// Runs a script in `folder`, and returns its output.
pub fn script(folder: &Path, text: &str) -> anyhow::Result<String> {
    let mut shell = Command::new("sh");
    shell
        .env("REGISTRY_AUTH_FILE", folder.join("config.json"))
        .env("DOCKER_CONFIG", folder);
    let output = shell.args(["-ec", text]).current_dir(folder).output()?;
    anyhow::ensure!(
        output.status.success(),
        "{text}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?)
}

/// Writes a small image to `folder/file`, as `docker save` does.
pub fn save(folder: &Path, file: &str, architecture: &str, config: &Value) -> anyhow::Result<()> {
    script(folder, LAYERS)?;
    pack(folder, file, architecture, config, &[])
}

/// Writes the image `NAME.tar`: the layers of the last [`save`], and on top of them those of [`layer`].
pub fn save_on_top(folder: &Path, name: &str, layers: &[&str]) -> anyhow::Result<()> {
    pack(folder, &format!("{name}.tar"), "amd64", &json!({}), layers)
}

/// Makes a layer of the files that `commands` create in an empty folder.
pub fn layer(folder: &Path, name: &str, commands: &str) -> anyhow::Result<()> {
    script(
        folder,
        &format!("mkdir -p parts/{name}; cd parts/{name}; {commands}; tar -cf ../{name}.tar ."),
    )
    .map(drop)
}

fn pack(
    folder: &Path,
    file: &str,
    architecture: &str,
    config: &Value,
    upper: &[&str],
) -> anyhow::Result<()> {
    let layers: Vec<_> = ["1", "2"]
        .iter()
        .chain(upper)
        .map(|name| format!("{name}.tar"))
        .collect();
    let names = layers.join(" ");
    let digests = script(
        folder,
        &format!("cd parts; sha256sum {names} | sed 's/^/sha256:/; s/ .*//'"),
    )?;
    let rootfs = json!({"type": "layers", "diff_ids": digests.lines().collect::<Vec<_>>()});
    let config =
        json!({"os": "linux", "architecture": architecture, "config": config, "rootfs": rootfs});
    let manifest =
        json!([{"Config": "image.json", "RepoTags": ["small:latest"], "Layers": layers}]);
    fs::write(folder.join("parts/image.json"), config.to_string())?;
    fs::write(folder.join("parts/manifest.json"), manifest.to_string())?;
    script(
        folder,
        &format!("tar -cf {file} -C parts manifest.json image.json {names}"),
    )
    .map(drop)
}

/// Runs `fpagent image WORDS` in the cluster's folder, which also has the credentials. Fails if temporary files remain.
pub fn image(cluster: &Cluster, words: &str) -> anyhow::Result<Answer> {
    image_with(cluster, words, &[])
}

/// Like [`image`], with further environment variables.
pub fn image_with(
    cluster: &Cluster,
    words: &str,
    variables: &[(&str, &str)],
) -> anyhow::Result<Answer> {
    let temporary = tempfile::tempdir_in(cluster.folder())?;
    let mut command = fpagent::command(None, Some(&cluster.node(1).address()), &["image"]);
    command
        .args(words.split(' '))
        .current_dir(cluster.folder())
        .env("FPAGENT_GUEST", Image::Tiny.folder())
        .env("DOCKER_CONFIG", cluster.folder())
        .env("XDG_CACHE_HOME", cluster.folder().join("cache"))
        .env("REGISTRY_AUTH_FILE", "")
        .env("NO_PROXY", "127.0.0.1")
        .env("TMPDIR", temporary.path())
        .envs(variables.iter().copied());
    let answer = command.output()?.into();
    anyhow::ensure!(
        fs::read_dir(&temporary)?.next().is_none(),
        "image {words} left temporary files"
    );
    Ok(answer)
}

/// A registry on loopback that wants a password. It ends when this is dropped.
#[derive(Debug)]
pub struct Registry {
    /// `127.0.0.1:PORT`
    pub address: String,
    process: Child,
}

impl Registry {
    /// Starts a registry with its files in `folder`, and logs in: the credentials are then in `folder/config.json`.
    pub fn start(folder: &Path) -> anyhow::Result<Self> {
        let address = format!("127.0.0.1:{}", free_port()?);
        let settings = json!({
            "version": "0.1",
            "http": {"addr": address},
            "storage": {"filesystem": {"rootdirectory": folder.join("registry")}},
            "auth": {"htpasswd": {"realm": "test", "path": folder.join("users")}},
        });
        fs::write(folder.join("users"), USERS)?;
        fs::write(folder.join("registry.yml"), settings.to_string())?;
        // deploy/deps.sh unpacks it there, unless it is installed.
        let unpacked = repository().join(".local/docker-registry/usr/bin/docker-registry");
        let process = Command::new(if unpacked.exists() {
            unpacked
        } else {
            "docker-registry".into()
        })
        .arg("serve")
        .arg(folder.join("registry.yml"))
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .context("cannot start docker-registry, which deploy/deps.sh --test installs")?;
        let registry = Self { address, process };
        wait_for("the registry to listen", TIMEOUT, || {
            Ok(TcpStream::connect(&registry.address).ok())
        })?;
        script(
            folder,
            &format!(
                "skopeo login --tls-verify=false -u ann -p sesame {}",
                registry.address
            ),
        )?;
        Ok(registry)
    }

    /// Pushes a file of [`save`], and returns its location.
    pub fn push(&self, folder: &Path, file: &str, name: &str) -> anyhow::Result<String> {
        let location = format!("docker://{}/{name}", self.address);
        script(
            folder,
            &format!("skopeo copy -q --dest-tls-verify=false docker-archive:{file} {location}"),
        )?;
        Ok(location)
    }
}

impl Drop for Registry {
    fn drop(&mut self) {
        let _has_ended = self.process.kill().and_then(|()| self.process.wait());
    }
}
