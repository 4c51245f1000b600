use std::os::unix::fs::symlink;

use container::dockerfile::{Dockerfile, LocalSources, Scope};

use super::*;

/// Returns the inputs of a build with one stage, without the settings. Git ignores `.env`, `key` and all in `gen`.
fn inputs(instructions: &str, settings: &str) -> Result<String, Failure> {
    let folder = tempfile::tempdir()?;
    let root = folder.path().canonicalize()?;
    let listed = ["app.py", "conf/dev", "conf/prod", "package.json", "src/a"];
    let ignored = [".env", "key", "gen/a/b", "gen/a/b.pyc", "gen/private"];
    for path in listed.iter().chain(&ignored).map(|path| root.join(path)) {
        fs::create_dir_all(path.with_file_name(""))?;
        fs::write(path, "")?;
    }
    symlink("key", root.join("to-key"))?;
    symlink("app.py", root.join("to-app"))?;
    symlink("src", root.join("link"))?;
    symlink("gen", root.join("to-gen"))?;
    fs::write(root.join(".dockerignore"), "gen/private\nconf/prod")?;
    fs::write(root.join("Dockerfile"), "")?;
    fs::write(root.join(FILE), format!("build = 'Dockerfile'\n{settings}"))?;

    let file = Dockerfile::parse(&format!("FROM a\nWORKDIR /app\n{instructions}")).unwrap();
    let mut scope = Scope::global(&file, BTreeMap::new()).unwrap();
    let mut sources = LocalSources::default();
    for instruction in &file.stages[0].instructions {
        sources.note(&scope.apply(instruction).unwrap());
    }
    let dependencies = Dependencies {
        builds: vec![ServiceBuild {
            dockerfile: "Dockerfile".into(),
            sources,
            mounts: [("/app".into(), "".into())].into(),
            ..ServiceBuild::default()
        }],
        ..Dependencies::default()
    };

    let project = Project::read(&root)?;
    dependencies.check_known(&project)?;
    let files = Listing::from_iter(listed.map(|path| (path.into(), tree::Node::default())));
    let mut inputs = dependencies.inputs(&project, Files::of(&project, &files))?;
    assert!(inputs.remove(FILE).is_some());
    Ok(Vec::from_iter(inputs.into_keys()).join(" "))
}

#[test]
fn the_inputs_are_what_a_sync_cannot_update() {
    for (instructions, settings, expected) in [
        ("", "", ""),
        ("RUN make\nCOPY . .", "", ""),
        ("COPY . .\nRUN make", "rebuild = []", ""),
        ("COPY . .\nRUN make", "rebuild = ['src']", "src/a"),
        ("COPY src src\nRUN make\nCOPY . .", "", "src/a"),
        ("COPY src src\nRUN make", "rebuild = []", ""),
        ("COPY app.py .\nRUN make", "rebuild = []", "app.py"),
        ("COPY *.py ./\nCOPY src src\nADD conf conf", "", ""),
        ("COPY --parents src/a .", "", ""),
        ("COPY sr* ./", "", "src/a"),
        ("COPY gen/* /srv/", "", "gen/a/b"),
        ("COPY . .", "rebuild = ['./src/', '*.py']", "app.py src/a"),
        (
            "COPY conf /etc/\nCOPY src .",
            "rebuild = []",
            "conf/dev src/a",
        ),
        ("COPY key .env* ./", "", ".env key"),
        (
            "COPY . /srv",
            "rebuild = []",
            "app.py conf/dev package.json src/a",
        ),
        ("", "rebuild = ['to-app']", "app.py to-app"),
        ("", "rebuild = ['to-key', 'key']", "key to-key"),
        ("COPY gen gen", "", "gen/a/b"),
        ("COPY to-gen gen", "", "to-gen"),
        ("COPY link /srv", "", "link src/a"),
        ("COPY . /srv", "", "app.py conf/dev package.json src/a"),
        (
            "COPY --exclude=*.py --exclude=src . /srv",
            "",
            "conf/dev package.json",
        ),
        (
            "RUN --mount=source=package.json,target=/d install",
            "",
            "package.json",
        ),
        (
            "RUN --mount=source=.git,target=/d install",
            "rebuild = []",
            "",
        ),
        ("", "options = ['--build-arg', 'E=dev']", "$E"),
    ] {
        assert_eq!(
            inputs(instructions, settings).unwrap(),
            expected,
            "{instructions}"
        );
    }
}

#[test]
fn only_the_user_knows_what_a_run_needs_of_everything() {
    for instructions in [
        "COPY . .\nRUN chown -R app .",
        "COPY * ./\nRUN make",
        "RUN --mount=target=/src make",
        "RUN --mount=source=.git,target=.git make",
    ] {
        let failure = inputs(instructions, "").unwrap_err();
        assert!(failure.message().contains("rebuild = ["), "{instructions}");
    }
}

#[test]
fn a_pattern_without_files_names_its_line() {
    let failure = inputs("", "rebuild = ['requirments.txt']").unwrap_err();
    let start = "forkypig.toml, line 2: the worktree has no file like";
    assert!(failure.message().starts_with(start));
}

#[test]
fn a_link_in_the_list_does_not_stand_for_an_ignored_file() {
    let failure = inputs("", "rebuild = ['to-key']").unwrap_err();
    assert!(failure.message().contains("to-key leads to key"));
}
