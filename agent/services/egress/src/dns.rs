//! The guests' name server. It forwards queries for names that the policy allows, and learns their addresses.

use domain::egress::{Verdict, host_name};
use simple_dns::{OPCODE, Packet, PacketFlag, QTYPE, Question, RCODE, TYPE};

use crate::{
    proxy::Config,
    resolver::{Transport, addresses},
    target::Target,
    vm::Vm,
};

/// A standard query for exactly one name.
#[derive(Debug)]
pub struct Query<'a> {
    id: u16,
    question: Question<'a>,
    /// `None` if the question is not about the name of a host.
    pub name: Option<String>,
}

impl<'a> Query<'a> {
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let packet = Packet::parse(bytes)
            .ok()
            .filter(|packet| packet.opcode() == OPCODE::StandardQuery)?;
        let [question] = &packet.questions[..] else {
            return None;
        };

        // A label with a dot in it would read like two.
        let labels = question.qname.get_labels().len();
        let name =
            host_name(&question.qname.to_string()).filter(|name| name.split('.').count() == labels);

        Some(Self {
            id: packet.id(),
            question: question.clone(),
            name,
        })
    }

    fn asks_for(&self, record: TYPE) -> bool {
        self.question.qtype == QTYPE::TYPE(record)
    }

    /// Returns an answer without records.
    fn reply(&self, code: RCODE) -> Option<Vec<u8>> {
        let mut reply = Packet::new_reply(self.id);
        reply.set_flags(PacketFlag::RECURSION_DESIRED | PacketFlag::RECURSION_AVAILABLE);
        reply.questions.push(self.question.clone());
        *reply.rcode_mut() = code;
        reply.build_bytes_vec().ok()
    }

    /// Clients ask for IPv6 addresses along with each query, so the journal leaves those out, unless one is the
    /// only sign of a refused name.
    fn record(&self, vm: &Vm, verdict: Verdict, problem: Option<String>) {
        let name = self.name.as_deref();
        if !self.asks_for(TYPE::AAAA) || !verdict.is_allowed && !vm.journal.mentions(name) {
            vm.journal.add(&Target::DNS, name, verdict, problem);
        }
    }
}

/// Returns the answer to a message. `None` if it is no [`Query`].
pub(crate) async fn answer(
    vm: &Vm,
    config: &Config,
    message: &[u8],
    transport: Transport,
) -> Option<Vec<u8>> {
    let query = Query::parse(message)?;
    let rights = &vm.grant().rights;

    let verdict = rights.judge_name(query.name.as_deref().unwrap_or_default());
    if !verdict.is_allowed {
        query.record(vm, verdict, None);
        // Clients repeat a query that is answered with "refused".
        return query.reply(RCODE::NameError);
    }

    // These records have the keys with which browsers hide the name in TLS (ECH). Browsers work without them.
    let needs_names = rights.depends_on_names() || config.upstream.is_some();
    if needs_names && (query.asks_for(TYPE::HTTPS) || query.asks_for(TYPE::SVCB)) {
        return query.reply(RCODE::NoError);
    }

    match config.resolver.exchange(message, transport).await {
        Ok(answer) => {
            query.record(vm, verdict, None);
            if let Some(name) = &query.name {
                vm.names.learn(name, &addresses(&answer));
            }
            Some(answer)
        }
        Err(error) => {
            query.record(vm, verdict, Some(error.to_string()));
            query.reply(RCODE::ServerFailure)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::control::Grant;

    #[test]
    fn a_refused_name_is_in_the_journal_once_whichever_addresses_were_asked_for() {
        let vm = Vm::new(0, Grant::default(), Default::default());
        for (name, record) in [(b'a', TYPE::A), (b'a', TYPE::AAAA), (b'b', TYPE::AAAA)] {
            let header = [7, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
            let query = [
                &header[..],
                &[1, name, 0],
                &u16::from(record).to_be_bytes(),
                &[0, 1],
            ]
            .concat();
            futures::executor::block_on(answer(&vm, &Config::default(), &query, Transport::Udp));
        }

        let names = vm.journal.after(0).into_iter().map(|entry| entry.name);
        assert_eq!(Vec::from_iter(names.flatten()), ["a", "b"]);
    }

    proptest! {
        #[test]
        fn a_closed_vm_gets_no_answer_but_that_a_name_does_not_exist(
            counts in [0..3_u8, 0..2, 0..2, 0..2],
            rest in prop::collection::vec(prop_oneof![0..4_u8, Just(b'a'), Just(0xc0), any::<u8>()], 0..60),
        ) {
            let query = [&[7, 7, 1, 0][..], &counts.map(|count| [0, count]).concat(), &rest].concat();
            let (vm, config) = (Vm::new(0, Grant::default(), Default::default()), Config::default());
            if let Some(answer) = futures::executor::block_on(answer(&vm, &config, &query, Transport::Udp)) {
                prop_assert_eq!(simple_dns::header_buffer::rcode(&answer).ok(), Some(RCODE::NameError));
            }
        }
    }
}
