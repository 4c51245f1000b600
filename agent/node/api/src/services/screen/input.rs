//! Turns the actions of `SendInput` into steps of the keyboard and the pointer, and carries them out for a VM on this node.

use std::time::Duration;

use proto::v1::{
    Click, Drag, Point, PointerButton, Scroll, SendInputRequest, SendInputResponse,
    input_action::Action,
};
use qemu::screen::{
    Button, InputEvent, Position, Resolution, Stroke,
    keys::{Combination, KeyError},
};
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, timeout_at},
};
use vms::screen::Screen;

use crate::{
    calls::cluster_access::Found,
    errors::{ApiError, invalid},
    services::guest::access::Guests,
};

const MAX_ACTIONS: usize = 1000;
const MAX_TEXT_BYTES: usize = 64 << 10;
const MAX_CLICKS: u32 = 3;
const MAX_SCROLL_STEPS: u32 = 100;

/// Default pause after a key, as in xdotool.
const KEY_DELAY_MS: u32 = 12;
/// Pause after a change of the pointer. Programs react to where it is before they take a click, and libinput takes
/// a button that changes within 25 ms for one that bounces.
const POINTER_DELAY: Duration = Duration::from_millis(30);
/// Number of moves in a drag. Programs begin one only after the pointer has moved a little.
const DRAG_MOVES: u32 = 10;

/// Events that the guest gets together, and the pause after them.
#[derive(Debug, PartialEq, Eq)]
struct InputStep {
    events: Vec<InputEvent>,
    pause: Duration,
}

pub(super) async fn send(
    guests: &Guests,
    screen: Screen,
    found: &Found,
    request: SendInputRequest,
    deadline: Instant,
) -> Result<SendInputResponse, ApiError> {
    let usage = guests.activity.of(found.vm);
    let mode = screen.mode().await;
    let size = mode.map_err(|problem| found.screen_failed(problem))?;

    let steps = plan(&request, size.scaled(request.max_width))?;
    let pauses: Duration = steps.iter().map(|step| step.pause).sum();
    if Instant::now() + pauses > deadline {
        let seconds = pauses.as_secs() + 1;
        let problem = format!("take at least {seconds} s: give the call a longer time limit");
        return Err(invalid("actions", &problem));
    }

    // A task of its own, which releases the keys also if the caller disconnects.
    let (mut report, outcome) = oneshot::channel();
    let stopping = guests.cancel.clone();
    let found = found.clone();
    guests.tasks.spawn(async move {
        let _awake = usage;
        let _turn = screen.turn().await;

        let result = tokio::select! {
            biased;
            () = report.closed() => Err(ApiError::Cancelled),
            () = stopping.cancelled() => Err(ApiError::WorkFailed("the agent was stopped during the input".to_owned())),
            result = carry_out(&screen, &found, &steps, deadline) => result,
        };
        if result.is_err() {
            screen.release_all().await;
        }
        let _caller_may_be_gone = report.send(result);
    });

    let outcome = outcome.await;
    outcome.map_err(|_| ApiError::Internal("the task for the input has ended".to_owned()))??;
    Ok(SendInputResponse {})
}

async fn carry_out(
    screen: &Screen,
    found: &Found,
    steps: &[InputStep],
    deadline: Instant,
) -> Result<(), ApiError> {
    for (done, step) in steps.iter().enumerate() {
        let taking = async {
            screen.send(&step.events).await?;
            sleep(step.pause).await;
            Ok(())
        };

        let Ok(taken) = timeout_at(deadline, taking).await else {
            return Err(ApiError::ScreenTimeout {
                vm: found.name.clone(),
                problem: format!(
                    "its guest has taken only {done} of the input's {} steps in time",
                    steps.len()
                ),
            });
        };
        taken.map_err(|problem| found.screen_failed(problem))?;
    }
    Ok(())
}

/// Describes a request for the VM's history. Leaves out typed text, which is often a password.
pub(super) fn describe(request: &SendInputRequest) -> String {
    let actions = request
        .actions
        .iter()
        .filter_map(|action| action.action.as_ref());
    let words = actions.map(|action| match action {
        Action::Click(Click { at: Some(at), .. }) => format!("click {},{}", at.x, at.y),
        Action::Click(_) | Action::ButtonDown(_) | Action::ButtonUp(_) => "button".to_owned(),
        Action::Move(to) => format!("move {},{}", to.x, to.y),
        Action::Drag(_) => "drag".to_owned(),
        Action::Scroll(scroll) => format!("scroll {}", scroll.steps),
        Action::Key(names) | Action::KeyDown(names) | Action::KeyUp(names) => {
            format!("key {names}")
        }
        Action::Text(text) => format!("type {} characters", text.chars().count()),
        Action::WaitMs(_) => "wait".to_owned(),
    });
    format!("(input) {}", Vec::from_iter(words).join("; "))
}

/// Checks all actions, and returns their steps. `size` is that of the picture to which points refer.
fn plan(request: &SendInputRequest, size: Resolution) -> Result<Vec<InputStep>, ApiError> {
    if request.actions.len() > MAX_ACTIONS {
        return Err(invalid("actions", "must be at most 1,000"));
    }

    let mut plan = Plan {
        size,
        key_delay: Duration::from_millis(request.key_delay_ms.unwrap_or(KEY_DELAY_MS).into()),
        text_bytes: 0,
        steps: Vec::new(),
    };
    for action in &request.actions {
        let action = action.action.as_ref();
        plan.add(action.ok_or_else(|| invalid("actions", "one of them is empty"))?)?;
    }
    Ok(plan.steps)
}

/// The steps of the actions so far.
struct Plan {
    size: Resolution,
    key_delay: Duration,
    text_bytes: usize,
    steps: Vec<InputStep>,
}

impl Plan {
    fn add(&mut self, action: &Action) -> Result<(), ApiError> {
        match action {
            Action::Move(to) => self.move_to(Some(*to))?,
            Action::Click(click) => self.click(click)?,
            Action::Drag(drag) => self.drag(drag)?,
            Action::Scroll(scroll) => self.scroll(scroll)?,
            Action::ButtonDown(which) => self.button(numbered(*which)?, Stroke::Press),
            Action::ButtonUp(which) => self.button(numbered(*which)?, Stroke::Release),

            Action::Key(names) => self.strike(&combination("key", names)?),
            Action::KeyDown(names) => self.keys(combination("keyDown", names)?.presses()),
            Action::KeyUp(names) => self.keys(combination("keyUp", names)?.releases()),
            Action::Text(text) => self.text(text)?,

            Action::WaitMs(time) => self.steps.push(InputStep {
                events: Vec::new(),
                pause: Duration::from_millis((*time).into()),
            }),
        }
        Ok(())
    }

    fn text(&mut self, text: &str) -> Result<(), ApiError> {
        self.text_bytes += text.len();
        if self.text_bytes > MAX_TEXT_BYTES {
            return Err(invalid("text", "must have at most 65,536 characters"));
        }

        for keys in Combination::of_text(text).map_err(|error| bad_keys("text", &error))? {
            self.strike(&keys);
        }
        Ok(())
    }

    /// Presses and releases keys in one step, so that a slow guest does not repeat them.
    fn strike(&mut self, keys: &Combination) {
        self.keys(keys.presses().chain(keys.releases()));
    }

    fn keys(&mut self, events: impl Iterator<Item = InputEvent>) {
        self.steps.push(InputStep {
            events: events.collect(),
            pause: self.key_delay,
        });
    }

    fn click(&mut self, click: &Click) -> Result<(), ApiError> {
        if click.count > MAX_CLICKS {
            return Err(invalid("count", "must be at most 3"));
        }

        let button = numbered(click.button)?;
        self.move_to(click.at)?;
        for _ in 0..click.count.max(1) {
            self.button(button, Stroke::Press);
            self.button(button, Stroke::Release);
        }
        Ok(())
    }

    fn drag(&mut self, drag: &Drag) -> Result<(), ApiError> {
        let Some((start, end)) = drag.start.zip(drag.end) else {
            return Err(invalid("drag", "needs a start and an end"));
        };
        let start = self.position(start)?;
        let end = self.position(end)?;
        let button = numbered(drag.button)?;

        self.pointer(InputEvent::Move(start));
        self.button(button, Stroke::Press);
        for done in 1..=DRAG_MOVES {
            let left = DRAG_MOVES - done;
            self.pointer(InputEvent::Move(Position {
                x: (start.x * left + end.x * done) / DRAG_MOVES,
                y: (start.y * left + end.y * done) / DRAG_MOVES,
            }));
        }
        self.button(button, Stroke::Release);
        Ok(())
    }

    fn scroll(&mut self, scroll: &Scroll) -> Result<(), ApiError> {
        if scroll.steps.unsigned_abs() > MAX_SCROLL_STEPS {
            return Err(invalid("steps", "must be -100 to 100"));
        }
        let wheel = if scroll.steps < 0 {
            Button::WheelUp
        } else {
            Button::WheelDown
        };

        self.move_to(scroll.at)?;
        for _ in 0..scroll.steps.unsigned_abs() {
            let strokes = [Stroke::Press, Stroke::Release];
            self.steps.push(InputStep {
                events: strokes
                    .map(|stroke| InputEvent::Button(wheel, stroke))
                    .into(),
                pause: POINTER_DELAY,
            });
        }
        Ok(())
    }

    fn move_to(&mut self, point: Option<Point>) -> Result<(), ApiError> {
        if let Some(point) = point {
            self.pointer(InputEvent::Move(self.position(point)?));
        }
        Ok(())
    }

    fn button(&mut self, button: Button, stroke: Stroke) {
        self.pointer(InputEvent::Button(button, stroke));
    }

    fn pointer(&mut self, event: InputEvent) {
        self.steps.push(InputStep {
            events: vec![event],
            pause: POINTER_DELAY,
        });
    }

    fn position(&self, Point { x, y }: Point) -> Result<Position, ApiError> {
        let size = self.size;
        size.position(x, y).ok_or_else(|| {
            let problem = format!("the point {x},{y} is outside the picture of {size} pixels");
            invalid("actions", &problem)
        })
    }
}

fn numbered(button: i32) -> Result<Button, ApiError> {
    match PointerButton::try_from(button) {
        Ok(PointerButton::Unspecified | PointerButton::Left) => Ok(Button::Left),
        Ok(PointerButton::Middle) => Ok(Button::Middle),
        Ok(PointerButton::Right) => Ok(Button::Right),
        Err(_) => Err(invalid("button", "must be left, middle or right")),
    }
}

fn combination(field: &'static str, names: &str) -> Result<Combination, ApiError> {
    if names.len() > 100 {
        return Err(invalid(field, "names no keys; type a text with `text`"));
    }
    Combination::parse(names).map_err(|error| bad_keys(field, &error))
}

fn bad_keys(field: &'static str, error: &KeyError) -> ApiError {
    invalid(field, &error.to_string())
}
