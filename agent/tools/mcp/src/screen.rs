//! The tools for screens. Assistants read the comments of their arguments.

use rmcp::{
    model::{CallToolResult, ContentBlock},
    schemars::{self, JsonSchema},
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api::{Api, Error};

/// Default width of a picture. Assistants scale larger ones themselves, and would then miss their targets.
const MAX_WIDTH: u32 = 1280;
/// How long a screen must be still after input, milliseconds.
const STILL_MS: u32 = 500;
/// How long to wait for a still screen, seconds.
const STILL_TIMEOUT: u32 = 5;
/// Time limit for input, seconds.
const INPUT_TIMEOUT: u32 = 600;

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Screenshot {
    /// Name of the VM.
    vm: String,
    /// A wider picture is scaled down to this width. Default: 1280.
    max_width: Option<u32>,
    /// First wait up to 60 seconds until the picture differs from the one with this `checksum`.
    changed_from: Option<String>,
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct Input {
    /// Name of the VM.
    vm: String,
    /// Carried out in order.
    actions: Vec<Action>,
    /// The `max_width` of the screenshot to which the points refer. Default: 1280.
    max_width: Option<u32>,
}

/// Points are `[x, y]` in the screenshot, from its top left.
#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
#[schemars(inline)]
struct Action {
    action: Kind,
    /// Where the pointer goes first. `key` and `type` ignore it.
    at: Option<[u32; 2]>,
    /// For `drag`: where it ends.
    to: Option<[u32; 2]>,
    /// For `key`: keys such as `enter` or `ctrl+l`. For `type`: a text in ASCII.
    text: Option<String>,
    /// For `scroll`: steps of the wheel, upwards if negative.
    steps: Option<i32>,
}

#[derive(Clone, Copy, Deserialize, JsonSchema)]
#[schemars(inline)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Move,
    Click,
    DoubleClick,
    RightClick,
    Drag,
    Scroll,
    Key,
    Type,
}

impl Action {
    fn message(self) -> Result<Value, Error> {
        let at = self.at.map(point);
        Ok(match self.action {
            Kind::Move => json!({"move": required(at, "at")?}),
            Kind::Click => json!({"click": {"at": at}}),
            Kind::DoubleClick => json!({"click": {"at": at, "count": 2}}),
            Kind::RightClick => json!({"click": {"at": at, "button": "POINTER_BUTTON_RIGHT"}}),
            Kind::Drag => {
                json!({"drag": {"start": required(at, "at")?, "end": point(required(self.to, "to")?)}})
            }
            Kind::Scroll => json!({"scroll": {"at": at, "steps": required(self.steps, "steps")?}}),
            Kind::Key => json!({"key": required(self.text, "text")?}),
            Kind::Type => json!({"text": required(self.text, "text")?}),
        })
    }
}

fn point([x, y]: [u32; 2]) -> Value {
    json!({"x": x, "y": y})
}

fn required<T>(value: Option<T>, field: &str) -> Result<T, Error> {
    value.ok_or_else(|| Error::Refused(format!("an action lacks `{field}`")))
}

pub(crate) async fn screenshot(api: &Api, args: Screenshot) -> Result<CallToolResult, Error> {
    let request = json!({
        "vm": args.vm,
        "maxWidth": args.max_width.unwrap_or(MAX_WIDTH),
        "changedFrom": args.changed_from,
    });
    Ok(shown(
        &api.call("ScreenService/Screenshot", request).await?,
        None,
    ))
}

pub(crate) async fn input(api: &Api, args: Input) -> Result<CallToolResult, Error> {
    let mut request = json!({"vm": args.vm, "maxWidth": args.max_width.unwrap_or(MAX_WIDTH)});

    let actions: Result<Value, _> = args.actions.into_iter().map(Action::message).collect();
    let mut input = request.clone();
    input["actions"] = actions?;
    api.within(INPUT_TIMEOUT)
        .call("ScreenService/SendInput", input)
        .await?;

    request["stillMs"] = STILL_MS.into();
    let waiting = api.within(STILL_TIMEOUT);
    match waiting
        .call("ScreenService/Screenshot", request.clone())
        .await
    {
        Ok(picture) => Ok(shown(&picture, Some(true))),
        // A video never is still.
        Err(Error::TimedOut(_)) => {
            request["stillMs"] = 0.into();
            let picture = api.call("ScreenService/Screenshot", request).await?;
            Ok(shown(&picture, Some(false)))
        }
        Err(error) => Err(error),
    }
}

/// `is_still` is `None` if the call has not waited for that.
fn shown(picture: &Value, is_still: Option<bool>) -> CallToolResult {
    let mut facts = json!({"width": picture["width"], "height": picture["height"], "checksum": picture["checksum"]});
    if let Some(is_still) = is_still {
        facts["still"] = is_still.into();
    }

    let png = picture["png"].as_str().unwrap_or_default();
    CallToolResult::success(vec![
        ContentBlock::image(png, "image/png"),
        ContentBlock::text(facts.to_string()),
    ])
}
