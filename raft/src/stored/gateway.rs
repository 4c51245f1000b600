//! API keys and how VMs are served, since version 2.
#![allow(missing_docs)] // The original fields are documented in `crate::state`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{
    mirror::{Mirror, mirrors},
    v1::membership::Certificate,
};
use crate::state as m;

mirrors! {
    struct Serving { sleep_after: Option<u64>, exposed: BTreeSet<u16>, sandbox: Option<Sandbox> }
    struct Sandbox {
        template: String,
        metadata: BTreeMap<String, String>,
        timeout: u64,
        pauses: bool,
        resumes: bool,
        retention: Option<u64>,
        is_public: bool,
        salt: u128,
        ends_at: u64,
        paused_at: Option<u64>,
    }
    enum GatewayCommand {
        CreateKey { id: u128, record: Certificate, hash: [u8; 32] },
        SetServing { vm: String, change: ServingChange },
    }
    enum ServingChange {
        Expose(port: u16),
        Hide(port: u16),
        SleepAfter(time: Option<u64>),
        Timeout(time: u64),
        Retention(time: Option<u64>),
    }
}
