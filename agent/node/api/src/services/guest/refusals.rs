//! Tells the caller of a failed program which connections the VM's egress policy has refused meanwhile. The program itself
//! sees only "connection refused", or a name that does not resolve.

use std::time::{Duration, SystemTime};

use domain::{
    Vm, VmId,
    egress::{AddressClass, Destination, Policy, Rights},
};
use futures::StreamExt as _;
use guest::temporary::Purpose;
use proto::{
    rpc::Answers,
    v1::{Connection, ExecEnd, ExecResponse, exec_end::How, exec_response::Part},
};

use crate::{
    calls::cluster_access::ClusterAccess, parts::from_node, services::egress::node::EgressNode,
};

/// A program's end does not wait longer for the journal.
const TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of refusals in one answer.
const MOST: usize = 3;

from_node! {
    Refusals {
        cluster: ClusterAccess,
        egress: EgressNode,
    }
}

impl Refusals {
    /// Sets `refused` in the end of a program that fails. Its call began at `called`.
    pub fn add(
        &self,
        vm: VmId,
        called: SystemTime,
        answers: Answers<ExecResponse>,
    ) -> Answers<ExecResponse> {
        let this = self.clone();
        let answers =
            futures::stream::unfold((this, answers), move |(this, mut answers)| async move {
                let mut answer = answers.next().await?;
                if let Ok(ExecResponse {
                    part: Some(Part::End(end)),
                }) = &mut answer
                    && !matches!(end.how, Some(How::Code(0) | How::NotStarted(_)))
                {
                    end.refused = Box::pin(this.during(vm, called, end))
                        .await
                        .unwrap_or_default();
                }
                Some((answer, (this, answers)))
            });
        answers.boxed()
    }

    /// Returns `None` if the journal cannot be read. The program's result matters more.
    async fn during(&self, vm: VmId, called: SystemTime, end: &ExecEnd) -> Option<Vec<String>> {
        let state = self.cluster.state();
        let vm = state.vms.get(&vm)?;

        // A call may continue a program that an earlier one has started.
        let started = SystemTime::now().checked_sub(Duration::from_micros(end.took_us))?;
        let since = called
            .min(started)
            .duration_since(SystemTime::UNIX_EPOCH)
            .ok()?;
        let journal = self.egress.journal(vm, since.as_micros() as u64);
        let journal = tokio::time::timeout(TIMEOUT, journal).await.ok()?.ok()?;

        let rights = state.egress_rights(vm);
        let mut texts = Vec::new();
        for entry in journal
            .connections
            .iter()
            .rev()
            .filter(|entry| !entry.allowed)
        {
            let text = describe(vm, &rights, entry)?;
            if texts.len() < MOST && !texts.contains(&text) {
                texts.insert(0, text);
            }
        }
        Some(texts)
    }
}

fn describe(vm: &Vm, rights: &Rights, entry: &Connection) -> Option<String> {
    let Connection { name, rule, .. } = entry;
    let owner = &vm.ownership.owner;
    if Purpose::of(&vm.settings).is_some() && *rights.policy == Policy::default() {
        return Some("a connection was refused: a temporary fork gets the network of its source only with --network".to_owned());
    }
    if entry.protocol == "dns" {
        let remedy = rights.remedy_for_name(owner, name);
        return Some(format!("the lookup of {name} was refused ({rule}){remedy}"));
    }

    let address = entry.address.parse().ok()?;
    let to = Destination {
        address,
        class: AddressClass::of(address),
        port: entry.port.try_into().ok()?,
        name: Some(name.as_str()).filter(|name| !name.is_empty()),
    };
    let remedy = rights.remedy(owner, &to);
    Some(format!("a connection to {to} was refused ({rule}){remedy}"))
}
