//! The desktop template with its browser. The tests themselves are in `tests/clients/desktop`.

use harness::gateway::Gateways;

#[test]
fn a_warm_browser_is_forked_and_used_by_all_clients() -> anyhow::Result<()> {
    Gateways::start(3, &[])?.pytest(&["desktop"])
}
