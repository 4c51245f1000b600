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
    Action::Run(vec!["/bin/sh".into(), "-c".into(), text.into()])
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
fn errors_name_their_line() {
    for (text, problem) in [
        ("RUN --mount=type=secret x", "--mount is not supported"),
        ("ONBUILD RUN x", "ONBUILD is not supported"),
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
    "${", "}", ":-", "=", "é", "A", "<<A", "#", "[", "\u{feff}",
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
