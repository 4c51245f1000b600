//! `fpagent input`: reads actions from the command line, and sends them to a VM's keyboard and pointer.

use std::time::Duration;

use client::failure::Failure;
use proto::v1::{
    Click, Drag, InputAction, Point, PointerButton, Scroll, SendInputRequest, input_action::Action,
};
use units::{millis, parse_duration};

use crate::{args::screen::InputArgs, context::Context, limited, text};

/// Default time limit. A long text takes minutes, and the agent itself gives up on a guest that takes no keys.
const TIMEOUT: Duration = Duration::from_secs(3600);
/// Largest file, in bytes. The agent refuses a text long before that.
const MAX_FILE: u64 = 1 << 20;

const HINT: &str = "`fpagent input --help` lists the actions";

pub(crate) async fn run(context: &Context, args: InputArgs) -> Result<(), Failure> {
    let request = SendInputRequest {
        vm: args.vm,
        actions: actions(&args.actions)?,
        max_width: args.max_width.unwrap_or(0),
        key_delay_ms: args.key_delay.map(short_millis),
    };

    let reach = context.reach_for(context.global.timeout.unwrap_or(TIMEOUT))?;
    let sent = reach.call_once(async |attempt| {
        let request = attempt.request(request.clone());
        attempt.screens().send_input(request).await
    });
    sent.await?;

    if context.for_people() {
        return Ok(());
    }
    context.data(&serde_json::json!({ "vm": request.vm, "actions": request.actions.len() }))
}

fn actions(words: &[String]) -> Result<Vec<InputAction>, Failure> {
    let mut words = words.iter().map(String::as_str);
    let mut all = Vec::new();
    while let Some(name) = words.next() {
        let action = Some(action(name, &mut words)?);
        all.push(InputAction { action });
    }
    Ok(all)
}

/// Reads one action, whose values are next in `words`.
fn action<'a>(name: &str, words: &mut impl Iterator<Item = &'a str>) -> Result<Action, Failure> {
    let mut value = || {
        let missing = || Failure::usage(format!("the action {name} lacks a value"), HINT);
        words.next().ok_or_else(missing)
    };

    Ok(match name {
        "move" => Action::Move(point(value()?)?),
        "click" => click(value()?, PointerButton::Left, 1)?,
        "double-click" => click(value()?, PointerButton::Left, 2)?,
        "triple-click" => click(value()?, PointerButton::Left, 3)?,
        "right-click" => click(value()?, PointerButton::Right, 1)?,
        "middle-click" => click(value()?, PointerButton::Middle, 1)?,
        "drag" => Action::Drag(Drag {
            start: Some(point(value()?)?),
            end: Some(point(value()?)?),
            button: PointerButton::Left.into(),
        }),
        "scroll" => Action::Scroll(Scroll {
            at: None,
            steps: steps(value()?)?,
        }),
        "button-down" => Action::ButtonDown(button(value()?)?.into()),
        "button-up" => Action::ButtonUp(button(value()?)?.into()),

        "key" => Action::Key(value()?.to_owned()),
        "key-down" => Action::KeyDown(value()?.to_owned()),
        "key-up" => Action::KeyUp(value()?.to_owned()),
        "type" => Action::Text(value()?.to_owned()),
        "type-file" => Action::Text(read_text(value()?)?),

        "wait" => {
            let time = parse_duration(value()?).map_err(|error| Failure::usage(error, HINT))?;
            Action::WaitMs(short_millis(time))
        }
        _ => return Err(Failure::usage(format!("{name:?} is no action"), HINT)),
    })
}

fn click(at: &str, button: PointerButton, count: u32) -> Result<Action, Failure> {
    Ok(Action::Click(Click {
        at: Some(point(at)?),
        button: button.into(),
        count,
    }))
}

fn point(text: &str) -> Result<Point, Failure> {
    let numbers = text.split_once(',');
    match numbers.map(|(x, y)| (x.trim().parse(), y.trim().parse())) {
        Some((Ok(x), Ok(y))) => Ok(Point { x, y }),
        _ => Err(not_a(text, "point, such as 640,400")),
    }
}

fn steps(text: &str) -> Result<i32, Failure> {
    text.parse().map_err(|_| not_a(text, "number of steps"))
}

fn button(text: &str) -> Result<PointerButton, Failure> {
    match text {
        "left" => Ok(PointerButton::Left),
        "middle" => Ok(PointerButton::Middle),
        "right" => Ok(PointerButton::Right),
        _ => Err(not_a(text, "button: left, middle or right")),
    }
}

fn not_a(text: &str, what: &str) -> Failure {
    Failure::usage(format!("{text:?} is not a {what}"), HINT)
}

fn read_text(path: &str) -> Result<String, Failure> {
    let bytes = limited::read_path(path.as_ref(), MAX_FILE)
        .map_err(|error| Failure::refused(format!("cannot read {path}: {error}"), ""))?;

    text::decode(&bytes)
        .map_err(|_| Failure::refused(format!("{path} is no text in UTF-8 or UTF-16"), ""))
}

fn short_millis(time: Duration) -> u32 {
    u32::try_from(millis(time)).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Vec<Action>, String> {
        let words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        let all = actions(&words).map_err(|failure| failure.message().to_owned())?;
        Ok(all.into_iter().filter_map(|one| one.action).collect())
    }

    #[test]
    fn a_value_may_be_the_name_of_an_action() {
        let expected = [Action::Text("click".into()), Action::WaitMs(2000)];
        assert_eq!(parse("type click wait 2s"), Ok(expected.into()));
    }

    #[test]
    fn a_mistake_is_named() {
        for (line, words) in [
            ("click 10 20", "\"10\" is not a point"),
            ("drag 1,1", "drag lacks a value"),
            ("type hello world", "\"world\" is no action"),
        ] {
            let refusal = parse(line).unwrap_err();
            assert!(refusal.contains(words), "{refusal}");
        }
    }
}
