//! The guests' name server. It forwards queries for names that the policy allows, and learns their addresses.

use domain::egress::host_name;
use simple_dns::{OPCODE, Packet, PacketFlag, QTYPE, RCODE, TYPE};

use crate::{
    resolver::{Resolver, Transport, addresses},
    target::Target,
    vm::Vm,
};

/// Returns the answer to a query. `None` if it is no query for exactly one name.
pub async fn answer(
    vm: &Vm,
    resolver: &Resolver,
    query: &[u8],
    transport: Transport,
) -> Option<Vec<u8>> {
    let packet = Packet::parse(query)
        .ok()
        .filter(|packet| packet.opcode() == OPCODE::StandardQuery)?;
    let [question] = &packet.questions[..] else {
        return None;
    };
    // A label with a dot in it would read like two.
    let labels = question.qname.get_labels().len();
    let name =
        host_name(&question.qname.to_string()).filter(|name| name.split('.').count() == labels);
    let verdict = vm
        .grant()
        .rights
        .judge_name(name.as_deref().unwrap_or_default());
    let forwarded = match verdict.is_allowed {
        true => Some(resolver.exchange(query, transport).await),
        false => None,
    };
    // Clients ask for IPv6 addresses along with each query.
    if question.qtype != QTYPE::TYPE(TYPE::AAAA) {
        let problem = forwarded.as_ref().and_then(|answer| answer.as_ref().err());
        vm.journal.add(
            &Target::DNS,
            name.as_deref(),
            verdict,
            problem.map(ToString::to_string),
        );
    }
    let code = match forwarded {
        Some(Ok(answer)) => {
            name.inspect(|name| vm.names.learn(name, &addresses(&answer)));
            return Some(answer);
        }
        Some(Err(_)) => RCODE::ServerFailure,
        // Clients repeat a query that is answered with "refused".
        None => RCODE::NameError,
    };
    let mut reply = Packet::new_reply(packet.id());
    reply.set_flags(PacketFlag::RECURSION_DESIRED | PacketFlag::RECURSION_AVAILABLE);
    reply.questions.push(question.clone());
    *reply.rcode_mut() = code;
    reply.build_bytes_vec().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::control::Grant;

    proptest! {
        #[test]
        fn a_closed_vm_gets_no_answer_but_that_a_name_does_not_exist(
            counts in [0..3_u8, 0..2, 0..2, 0..2],
            rest in prop::collection::vec(prop_oneof![0..4_u8, Just(b'a'), Just(0xc0), any::<u8>()], 0..60),
        ) {
            let query = [&[7, 7, 1, 0][..], &counts.map(|count| [0, count]).concat(), &rest].concat();
            let (vm, resolver) = (Vm::new(0, Grant::default()), Resolver::default());
            if let Some(answer) = futures::executor::block_on(answer(&vm, &resolver, &query, Transport::Udp)) {
                prop_assert_eq!(simple_dns::header_buffer::rcode(&answer).ok(), Some(RCODE::NameError));
            }
        }
    }
}
