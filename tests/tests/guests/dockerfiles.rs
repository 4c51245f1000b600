//! `image build` runs Dockerfiles in VMs.

use std::{fs, process::Command};

use harness::{
    cluster::{Cluster, free_port},
    containers::{image, save, script},
    guests::shell,
};
use serde_json::json;

const CONTEXT: &str = "
mkdir -p app/site/sub && cd app
echo page >site/index.html && ln -s ../index.html site/sub/link && touch site/a.log
tar -czf pack.tgz site/index.html && echo '**/*.log' >.dockerignore";

const DOCKERFILE: &str = r#"
ARG BASE=docker-archive:base.tar
FROM $BASE AS tools
ARG WORD=default
RUN <<END
#!/bin/sh
rm /etc/machine-id && mkdir /out; echo "$WORD" >/out/word
END

FROM docker-archive:missing.tar AS unused

FROM $BASE
ENV PLACE=/srv/app
USER web
WORKDIR $PLACE
COPY --chown=web site .
COPY --from=tools --chmod=604 /out/w* new/name
ADD pack.tgz /bin/
RUN httpd -p 81 && \
    echo started $((40 + 2))
EXPOSE 80
ENTRYPOINT ["sh", "-c"]
CMD ["sleep 1; httpd -f"]
"#;

const READY: &str = "READY nc 127.0.0.1 80 </dev/null";

#[test]
fn a_build_is_warm_and_repeats_only_what_changed() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let (folder, node) = (cluster.folder(), cluster.node(1));
    let fp = |words: &str| node.fp(&words.split(' ').collect::<Vec<_>>())?.success();
    let words = |vm, text| {
        anyhow::Ok(
            shell(&cluster, 1, vm, text)?
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" "),
        )
    };
    let build = |text: String| {
        fs::write(folder.join("app/Dockerfile"), text)?;
        image(
            &cluster,
            "build app --memory 256M --disk 1G --build-arg WORD=given",
        )
    };
    save(folder, "base.tar", "amd64", &json!({"Cmd": ["sh"]}))?;
    script(folder, CONTEXT)?;

    let failed = build(format!("{DOCKERFILE}RUN exit 5"))?;
    assert_eq!(failed.code, 1);
    for text in ["started 42", "line 24: the command ended with exit code 5"] {
        assert!(failed.err.contains(text), "{}", failed.err);
    }
    assert_eq!(node.json(&["vm", "ls"])?["items"], json!([]));

    // As Windows saves it.
    let second =
        build(format!("\u{feff}{DOCKERFILE}{READY}\nRUN echo one >last").replace('\n', "\r\n"))?;
    second.success()?;
    assert_eq!(second.err.matches("unchanged").count(), 6, "{}", second.err);
    fp("fork @app --name warm")?;
    let pages = "wget -qO- http://127.0.0.1/last http://127.0.0.1:81/sub/link";
    assert_eq!(words("warm", pages)?, "one page");
    let files = "ls; cat new/name /usr/bin/site/index.html; stat -c %u:%g . sub last; stat -c %u:%a new/name";
    assert_eq!(
        words("warm", files)?,
        "index.html last new sub given page 70:71 70:71 70:71 0:604"
    );

    // Without READY, each fork starts the entry point. A fork of the replaced build continues.
    build(format!("{DOCKERFILE}RUN echo two >last"))?.success()?;
    fp("fork @app --name late")?;
    fp("vm create cold --image app --wait")?;
    for (vm, last) in [("warm", "one"), ("late", "two"), ("cold", "two")] {
        fp(&format!("vm wait {vm} --for port:80"))?;
        assert_eq!(words(vm, "wget -qO- http://127.0.0.1/last")?, last);
    }

    // So does a reset to the build.
    fp("vm reset late --to app")?;
    fp("vm wait late --for port:80")?;

    // Builds of one name wait for each other, and one without changes keeps the result.
    fp("vm rm --force cold")?;
    let result = || anyhow::Ok(node.json(&["snapshot", "show", "app"])?["id"].clone());
    let old = result()?;
    fs::write(
        folder.join("app/Dockerfile"),
        format!("{DOCKERFILE}{READY}"),
    )?;
    let again = || {
        image(
            &cluster,
            "build app --memory 256M --disk 1G --build-arg WORD=given",
        )?
        .success()
    };
    std::thread::scope(|scope| {
        let other = scope.spawn(again);
        again().and(other.join().unwrap())
    })?;
    let new = result()?;
    again()?;
    assert!(new != old && result()? == new);

    fp("snapshot create warm mine")?;
    image(&cluster, "build app -t mine")?.refused(&["was not made by a build"])
}

#[test]
fn forks_of_a_build_grow_up_to_its_maxima() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let folder = cluster.folder();
    let fp = |words: &str| cluster.node(1).fp(&Vec::from_iter(words.split(' ')));
    save(folder, "base.tar", "amd64", &json!({"Cmd": ["sh"]}))?;
    fs::create_dir(folder.join("app"))?;
    fs::write(
        folder.join("app/Dockerfile"),
        "FROM docker-archive:base.tar\nRUN touch /built",
    )?;

    image(
        &cluster,
        "build app --memory 256M --max-memory 1G --max-cpus 2",
    )?
    .success()?;
    fp("fork @app --memory 2G")?.refused(&["1 GiB", "--max-memory"])?;
    fp("fork @app --cpus 3")?.refused(&["--max-cpus"])?;

    // The cached steps have the smaller maxima.
    image(&cluster, "build app --memory 256M")?.success()?;
    fp("fork @app --name large --memory 2G --cpus 3")?.success()?;
    assert_eq!(shell(&cluster, 1, "large", "busybox nproc")?.trim(), "3");
    Ok(())
}

const WITH_MOUNTS: &str = r#"
FROM docker-archive:base.tar AS base
COPY --parents --exclude=*.log --chmod=+x src/./**/* /tree/
ONBUILD RUN echo triggered >/seen

FROM base
WORKDIR /w
RUN --mount=type=cache,target=/cache --mount=source=src/a/one,target=file --mount=type=tmpfs,target=/new/tmp \
    cat file >/cache/kept && touch /new/tmp/gone && ! touch file 2>&-
RUN --mount=type=cache,target=/cache --mount=from=base,source=/tree,target=/from --network=none <<END cat >>/seen && \
    cat /cache/kept /from/a/one >>/seen && ! ip route | grep -q default
document
END
RUN busybox mkdir -p -m 711 /copy/a
COPY --from=base --parents /tree/./**/two /copy/
RUN test $(busybox stat -c %a /copy/a) = 711
RUN --mount=type=secret,id=key,required --mount=type=secret,id=key,env=KEY --mount=type=secret,id=other \
    test "$KEY" = "$(cat /run/secrets/key)" && echo ${#KEY} >>/seen
"#;

#[test]
fn mounts_and_secrets_are_there_only_for_their_step() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let folder = cluster.folder();
    save(folder, "base.tar", "amd64", &json!({"Cmd": ["sh"]}))?;
    script(
        folder,
        "mkdir -p app/src/a/b; cd app/src/a; echo one >one; touch b/two x.log; printf s3cret-of-a-build >../../../key",
    )?;
    fs::write(folder.join("app/Dockerfile"), WITH_MOUNTS)?;
    let build = "build app --memory 128M --disk 64M";
    let failed = image(&cluster, build)?;
    assert!(
        failed.code == 1 && failed.err.contains("--secret id=key"),
        "{failed:?}"
    );
    image(&cluster, &format!("{build} --secret id=key,src=key"))?.success()?;
    cluster
        .node(1)
        .fp(&["fork", "@app", "--name", "v"])?
        .success()?;
    let look = "cat /seen; find /copy /tree /w /cache /from /new /run/secrets /.forkypig-mounts -perm -1 2>&- | sort";
    let found = shell(&cluster, 1, "v", look)?;
    let expected = "triggered document one one 17 /copy /copy/a /copy/a/b /copy/a/b/two \
                    /tree /tree/a /tree/a/b /tree/a/b/two /tree/a/one /w";
    assert_eq!(
        found.split_whitespace().collect::<Vec<_>>().join(" "),
        expected
    );
    // This also reads the memory that is not on disk yet, through its link.
    let search = "grep -RlF s3cret-of-a-build */bases */streams */layers */raft */*.log || true";
    assert_eq!(script(folder, search)?, "");
    Ok(())
}

#[test]
fn a_git_repository_is_added_without_its_history() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let (folder, port) = (cluster.folder(), free_port()?);
    script(
        folder,
        "mkdir -p app repo/sub; cd repo; touch sub/a sub/b.md; git init -q; git add .
         git -c user.name=ann -c user.email=ann@example.org commit -qm one; git tag v1",
    )?;
    let url = format!("git://127.0.0.1:{port}/repo");
    let text = format!("FROM scratch\nADD {url} /all/\nADD --exclude=*.md {url}#v1:sub /part/");
    fs::write(folder.join("app/Dockerfile"), text)?;
    // `git daemon` would leave its child behind when it is killed.
    let programs = script(folder, "git --exec-path")?;
    let mut server = Command::new(format!("{}/git-daemon", programs.trim()))
        .args([
            "--export-all",
            "--listen=127.0.0.1",
            &format!("--port={port}"),
        ])
        .arg(format!("--base-path={}", folder.display()))
        .spawn()?;
    let built = image(&cluster, "build app --memory 128M --disk 64M");
    server.kill().and_then(|()| server.wait())?;
    built?.success()?;
    let node = cluster.node(1);
    node.fp(&["fork", "@app", "--name", "v"])?.success()?;
    let list = [
        guest::container::BUSYBOX,
        "find",
        "/all",
        "/part",
        "-type",
        "f",
    ];
    let found = harness::guests::exec(&cluster, 1, "v", &list)?;
    let mut found: Vec<_> = found.lines().collect();
    found.sort_unstable();
    assert_eq!(found, ["/all/sub/a", "/all/sub/b.md", "/part/a"]);
    Ok(())
}
