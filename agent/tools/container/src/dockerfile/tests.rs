use guest::container::Config;
use proptest::{prelude::*, sample::select, test_runner::RngSeed};

use super::{words::Words, *};

/// Applies the first stage to an image with the command `inherited`, with `--build-arg GIVEN=given`.
fn evaluate(text: &str) -> Result<(Scope, Vec<Action>), SyntaxError> {
    let file = Dockerfile::parse(text)?;
    let global = Scope::global(&file, [("GIVEN".into(), "given".into())].into())?;
    let mut scope = global.for_image(Config {
        cmd: vec!["inherited".into()],
        ..Config::default()
    });
    let apply = |one: &Instruction| {
        scope
            .apply(one)
            .map_err(|problem| SyntaxError::Line(one.line, problem))
    };
    let actions = file.stages[0]
        .instructions
        .iter()
        .map(apply)
        .collect::<Result<_, _>>()?;
    Ok((scope, actions))
}

fn shell(text: &str) -> Action {
    Action::Run(Run {
        words: vec!["/bin/sh".into(), "-c".into(), text.into()],
        ..Run::default()
    })
}

#[test]
fn variables_follow_dockers_rules() {
    let text = r#"
        ARG GLOBAL=global HIDDEN=hidden
        FROM a
        ARG GLOBAL TARGETARCH GIVEN=default
        ENV A="x  $GLOBAL" B='$GLOBAL' C=${HIDDEN:-a\ b}${GIVEN:+c} D=$A PATH=/app:$PATH
        ENV OLD two  words \$A
        ARG A=loses
    "#;
    let environment = evaluate(text).unwrap().0.environment();
    let path = format!("PATH=/app:{}", guest::container::PATH);
    let expected = [
        "A=x  global",
        "B=$GLOBAL",
        "C=a bc",
        "D=",
        "GIVEN=given",
        "GLOBAL=global",
        "OLD=two  words $A",
        &path,
        "TARGETARCH=amd64",
    ];
    assert_eq!(environment, expected);
}

#[test]
fn ready_is_an_instruction_only_at_the_start_of_one() {
    let text = "FROM a\nRUN echo \\\n# comment\n\nREADY x\nRUN <<E\nREADY y\nE\nREADY one\n  ready [\"two\"]\n";
    let (scope, actions) = evaluate(text).unwrap();
    assert_eq!(actions[..2], [shell("echo READY x"), shell("READY y\n")]);
    assert_eq!(scope.ready.unwrap(), ["two"]);
}

#[test]
fn an_entry_point_drops_only_an_inherited_command() {
    let command = |text: &str| evaluate(&format!("FROM a\n{text}")).unwrap().0.config.cmd;
    assert_eq!(command(""), ["inherited"]);
    assert!(command("ENTRYPOINT [\"e\"]").is_empty());
    assert_eq!(command("CMD [\"c\"]\nENTRYPOINT [\"e\"]"), ["c"]);
}

#[test]
fn destinations_start_at_the_working_directory() {
    for (written, meant) in [
        (".", "/a/b/"),
        ("c", "/a/b/c"),
        ("./c/", "/a/b/c/"),
        ("/c", "/c"),
    ] {
        let (_, actions) =
            evaluate(&format!("FROM a\nWORKDIR /a\nWORKDIR b\nCOPY x {written}")).unwrap();
        assert!(
            matches!(&actions[2], Action::Copy(copy) if copy.destination == meant),
            "{actions:?}"
        );
    }
}

#[test]
fn an_empty_list_removes_the_entry_point() {
    let config = evaluate("FROM a\nENTRYPOINT a\nENTRYPOINT []\nCMD [ ]")
        .unwrap()
        .0
        .config;
    assert!(config.entrypoint.is_empty() && config.cmd.is_empty());
}

#[test]
fn parts_of_values_are_removed_and_replaced() {
    for (word, meant) in [
        ("${V%%.*}", "3"),
        ("${V%.*}", "3.11"),
        ("${V#*.}", "11.é*"),
        ("${V##*.}", "é*"),
        ("${V%\\*}", "3.11.é"),
        ("${V#x}", "3.11.é*"),
        ("${V/./-}", "3-11.é*"),
        ("${V//.}", "311é*"),
        ("${V//1?/$TWO}", "3.2.é*"),
        ("${NONE%%.*}", ""),
    ] {
        let variables =
            [("V", "3.11.é*"), ("TWO", "2")].map(|(name, value)| (name.into(), value.into()));
        let found = Words::new(word, &variables.into(), '\\').whole();
        assert_eq!(found.as_deref(), Ok(meant), "{word}");
    }
}

#[test]
fn here_documents_stand_anywhere_in_a_command() {
    for command in [
        "python3 <<EOF\n# no comment\n\nprint(1)\nEOF",
        "cat <<-'A' >a && cat << B >b\n\t$x\nA\nb\nB",
        "echo '<<A' $(( 1 << 2 )) <<<a",
    ] {
        let (_, actions) = evaluate(&format!("FROM a\nRUN {command}\nUSER b")).unwrap();
        assert_eq!(actions, [shell(command), Action::Set]);
    }
    let (_, actions) =
        evaluate("FROM a\nARG V=1\nCOPY <<a <<-\"b\" /to/\n$V\na\n\t$V\n\tb").unwrap();
    let Action::Copy(copy) = &actions[1] else {
        panic!("{actions:?}");
    };
    let text = |name: &str, content: &str, expands| TransferSource::Text {
        name: name.into(),
        content: content.into(),
        expands,
    };
    assert_eq!(
        copy.sources,
        [text("a", "1\n", true), text("b", "$V\n", false)]
    );
}

#[test]
fn mounts_have_dockers_defaults() {
    let text = "FROM a\nWORKDIR /w\nARG U=7\nRUN --mount=src=a,dst=b --mount=type=cache,target=/c,uid=$U \\\n\
                --mount=type=secret,id=s --mount=type=ssh --network=none x";
    let (_, actions) = evaluate(text).unwrap();
    let Action::Run(run) = &actions[2] else {
        panic!("{actions:?}");
    };
    let found = run.mounts.iter();
    let found = found.map(|one| (&*one.target, one.is_writable, &*one.owner, &*one.mode));
    let expected = [
        ("/w/b", false, "0:0", "755"),
        ("/c", true, "7:0", "755"),
        ("/run/secrets/s", false, "0:0", "400"),
    ];
    assert_eq!(found.collect::<Vec<_>>(), expected);
    assert!(run.is_offline && run.words[2] == "x");
}

#[test]
fn amd64_has_several_spellings() {
    let accepts = |platform: &str| {
        let file = Dockerfile::parse(&format!("FROM --platform={platform} a")).unwrap();
        let global = Scope::global(&file, Variables::new()).unwrap();
        global.base_of(&file.stages[0]).is_ok()
    };
    let ours = [
        "linux/x86_64",
        "amd64",
        "Linux/amd64/v2",
        "linux",
        "$BUILDPLATFORM",
    ];
    assert!(ours.into_iter().all(accepts));
    assert!(!["linux/arm64", "windows/amd64"].into_iter().any(accepts));
}

#[test]
fn a_directive_changes_the_escape_character() {
    let (_, actions) = evaluate("# syntax=x\n# escape=`\nFROM a\nRUN a\\ `\n b").unwrap();
    assert_eq!(actions, [shell("a\\  b")]);
}

#[test]
fn errors_name_their_line() {
    for (text, problem) in [
        ("RUN --mount=type=secret x", "the id of the secret"),
        ("RUN --mount=type=cache,target=/a,x=1 x", "\"x\" in --mount"),
        ("RUN --mount=type=ssh,required x", "type=secret"),
        ("RUN --mount=from=a x", "a target other than /"),
        ("RUN --device=gpu x", "--device is not supported"),
        ("RUN cat <<END", "does not end"),
        ("COPY a", "a source and a destination"),
        ("ONBUILD FROM x", "other than FROM"),
        ("STOPSIGNAL SIGNONE", "a signal"),
        ("RUM x", "unknown instruction"),
        ("ENV A=\"x", "closing \""),
        ("ENV A=x y", "NAME=VALUE"),
        ("USER ${A:?choose one}", "A has no value: choose one"),
    ] {
        let said = evaluate(&format!("FROM a\nREADY x\n{text}\n"))
            .unwrap_err()
            .to_string();
        assert!(said.contains(problem) && said.contains("line 3"), "{said}");
    }
}

const PIECES: &[&str] = &[
    "\nREADY ", "\nRUN ", "\nENV ", "\nARG ", "\nCOPY ", "\n", "\r", " ", "\\", "\"", "'", "$",
    "${", "}", ":-", "=", "é", "A", "<<A", "#", "%", "/", "*", "--mount=", "[", "\u{feff}",
];

proptest! {
    #![proptest_config(ProptestConfig { cases: 3000, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn any_text_is_read_or_refused_with_a_line(pieces in prop::collection::vec(select(PIECES), 0..12)) {
        if let Err(error) = evaluate(&format!("FROM a\nENV A={}", pieces.concat())) {
            prop_assert!(error.to_string().contains("line "), "{error}");
        }
    }

    #[test]
    fn an_escaped_word_is_unchanged(pieces in prop::collection::vec(select(PIECES), 1..12)) {
        let word = pieces.concat();
        let escaped: String = word.chars().flat_map(|one| ['\\', one]).collect();
        prop_assert_eq!(Words::new(&escaped, &Variables::new(), '\\').split(), Ok(vec![word]));
    }
}

#[test]
fn the_patterns_of_the_context_cover_all_that_may_be_read() {
    for (instructions, patterns) in [
        (
            "COPY ./a/ b*.txt /x/\nADD https://example.net/c /",
            &["a", "b*.txt"][..],
        ),
        (
            "COPY --from=other a /\nRUN --mount=type=cache,target=/c true",
            &[],
        ),
        ("COPY . /", &[""]),
        ("COPY $FILE /", &[""]),
        ("RUN --mount=target=/src true", &[""]),
        ("ONBUILD COPY a /", &[""]),
    ] {
        let file = Dockerfile::parse(&format!("FROM base\n{instructions}")).unwrap();
        assert_eq!(file.context_patterns(), patterns, "{instructions}");
    }
}

#[test]
fn a_file_for_docker_names_its_images_and_sources_despite_options_that_we_lack() {
    let text = "FROM --platform=linux/arm64 base\nRUN --device=a --device=b --mount=type=cache,target=/c true\nCOPY a /";
    assert!(Dockerfile::parse(text).is_err());

    let file = Dockerfile::parse_for_docker(text).unwrap();
    let global = Scope::global(&file, Variables::new()).unwrap();
    assert_eq!(global.images_of(&file), ["base"]);
    assert_eq!(file.context_patterns(), ["a"]);
}

#[test]
fn the_images_include_those_that_are_copied_from_and_mounted() {
    let text = "FROM base AS first\nFROM scratch\nCOPY --from=copied a /\nRUN --mount=from=first,dst=/a --mount=from=mounted,dst=/b true";
    let file = Dockerfile::parse(text).unwrap();
    let global = Scope::global(&file, Variables::new()).unwrap();
    assert_eq!(global.images_of(&file), ["base", "copied", "mounted"]);
}
