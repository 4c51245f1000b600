//! Guests without cloud-init get the settings of their first boot from their agent.

use harness::{
    cluster::Cluster,
    containers::script,
    guests::{ready, shell},
};

const FILES: &str = r"
ssh-keygen -q -t ed25519 -N '' -C ann -f key; echo hunter2 >password
printf '#!/bin/sh\r\nhostname >>/ran\r\n' >script; printf '#cloud-config\nhostname: a\n' >settings";

#[test]
fn the_agent_applies_key_password_and_script_once() -> anyhow::Result<()> {
    let cluster = Cluster::with_image(1)?;
    script(cluster.folder(), FILES)?;
    let here = cluster.folder().display();
    let fp = |words: &str| cluster.node(1).fp(&words.split(' ').collect::<Vec<_>>());
    let create = format!(
        "vm create v --image tiny --wait --ssh-key {here}/key.pub --password @{here}/password --user-data {here}"
    );
    fp(&format!("{create}/settings"))?.refused(&["cloud-init", "#!"])?;
    fp(&format!("{create}/script"))?.success()?;
    ready(&cluster, 1, "v")?;
    fp("fork v")?.success()?;
    ready(&cluster, 1, "v-1")?;
    let look = "cat /ran; grep -o ' ann$' /root/.ssh/authorized_keys; cut -c -8 /etc/shadow";
    assert_eq!(shell(&cluster, 1, "v-1", look)?.trim(), "v\n ann\nroot:$6$");
    Ok(())
}
