//! Short forms of calls through a [`crate::reach::Reach`].

/// Makes a call that is safe to repeat. The request is evaluated for each attempt.
#[macro_export]
macro_rules! ask {
    ($reach:expr, $service:ident.$call:ident, $request:expr) => {
        $reach
            .call(async |attempt| attempt.$service().$call(attempt.request($request)).await)
            .await
    };
}

/// Makes a call that changes something. The request is either a variable, which has its request id already, or a
/// literal, which gets a new id and defaults for the fields that it does not name.
#[macro_export]
macro_rules! change {
    ($reach:expr, $service:ident.$call:ident, $request:ident) => {
        $reach
            .change(&$request.request_id, async |attempt| {
                attempt.$service().$call(attempt.request($request.clone())).await
            })
            .await
    };
    ($reach:expr, $service:ident.$call:ident, $kind:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        // Some callers name every field.
        #[allow(clippy::needless_update)]
        let request = proto::v1::$kind {
            $($field: $value,)*
            request_id: ulid::Ulid::generate().to_string(),
            ..Default::default()
        };
        $crate::change!($reach, $service.$call, request)
    }};
}
