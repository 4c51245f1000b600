use std::{net::Ipv4Addr, sync::Arc};

use proptest::prelude::*;

use super::*;

/// Reads a policy from words: the scope, then `+RULE` to allow and `-RULE` to deny.
fn policy(text: &str) -> Policy {
    let rules = |sign| {
        text.split(' ')
            .filter_map(|word| word.strip_prefix(sign))
            .map(|rule| rule.parse().unwrap())
            .collect()
    };
    let scope = [Scope::None, Scope::Public, Scope::All]
        .into_iter()
        .find(|scope| text.starts_with(&scope.to_string()));
    Policy {
        allow: rules('+'),
        deny: rules('-'),
        ..Policy::of(scope.unwrap())
    }
}

fn rights(own: &str, limit: Option<&str>) -> Rights {
    Rights {
        policy: Arc::new(policy(own)),
        limit: limit.map(policy).map(Arc::new),
    }
}

/// Judges `ADDRESS:PORT` or `ADDRESS:PORT NAME`.
fn judge(rights: &Rights, to: &str) -> Verdict {
    let (to, name) = to
        .split_once(' ')
        .map_or((to, None), |(to, name)| (to, Some(name)));
    let to: std::net::SocketAddrV4 = to.parse().unwrap();
    rights.judge(&Destination {
        address: *to.ip(),
        class: AddressClass::of(*to.ip()),
        port: to.port(),
        name,
    })
}

#[test]
fn a_metadata_service_needs_a_rule_that_names_it() {
    let wide = rights(
        "all +* +0.0.0.0/0 +100.64.0.0/10 +192.0.0.0/24 +168.0.0.0/8 +a.example",
        None,
    );
    for address in [
        "169.254.169.254",
        "168.63.129.16",
        "100.100.100.200",
        "100.96.0.96",
        "192.0.0.192",
    ] {
        let to = format!("{address}:80 a.example");
        assert!(!judge(&wide, &to).is_allowed, "{address}");
        assert!(
            judge(&rights(&format!("none +{address}"), None), &to).is_allowed,
            "{address}"
        );
    }
}

#[test]
fn a_remedy_opens_one_destination_and_keeps_the_rest() {
    let address = Ipv4Addr::new(10, 1, 2, 3);
    let to = Destination {
        address,
        class: AddressClass::of(address),
        port: 5432,
        name: Some("db.example"),
    };
    for (own, limit, remedy) in [
        (
            "none +*.a.org",
            None,
            "; `--egress none --allow '*.a.org' --allow 10.1.2.3:5432` opens it",
        ),
        (
            "all -* -a.org",
            None,
            "; `--egress all --deny a.org` opens it",
        ),
        (
            "all",
            Some("public"),
            "; an administrator must run `fpagent limit set ann --egress public --allow 10.1.2.3:5432`",
        ),
        ("all", None, ""),
    ] {
        assert_eq!(rights(own, limit).remedy("ann", &to), remedy);
    }
}

#[test]
fn scopes_and_rules_decide() {
    for (own, to, is_allowed, rule) in [
        ("all", "10.0.2.2:22", true, "egress all"),
        (
            "all",
            "169.254.77.7:80",
            false,
            "address for cloud metadata",
        ),
        (
            "all +0.0.0.0/0 +*",
            "169.254.77.7:80",
            false,
            "address for cloud metadata",
        ),
        (
            "none +169.254.77.7:80",
            "169.254.77.7:80",
            true,
            "allow 169.254.77.7:80",
        ),
        ("public", "192.0.2.7:443", true, "egress public"),
        ("public", "10.0.2.2:22", false, "egress public"),
        ("public", "100.100.100.201:80", false, "egress public"),
        (
            "public +10.0.0.0/8",
            "10.1.1.1:22",
            true,
            "allow 10.0.0.0/8",
        ),
        (
            "public +10.0.0.0/8",
            "10.0.2.2:22",
            false,
            "private address, which allow 10.0.0.0/8 does not open",
        ),
        (
            "none +10.0.2.2:5432",
            "10.0.2.2:5432",
            true,
            "allow 10.0.2.2:5432",
        ),
        ("none +10.0.2.2:5432", "10.0.2.2:0", false, "egress none"),
        ("none +*:443", "192.0.2.7:443", true, "allow *:443"),
        (
            "none +*:443",
            "192.168.1.1:443",
            false,
            "private address, which allow *:443 does not open",
        ),
        ("none +a.org", "192.0.2.7:443 a.org", true, "allow a.org"),
        ("none +a.org", "192.0.2.7:443", false, "egress none"),
        ("none +a.org", "192.0.2.7:443 x.a.org", false, "egress none"),
        (
            "none +a.org",
            "10.1.1.1:443 a.org",
            false,
            "private address, which allow a.org does not open",
        ),
        (
            "none +*.a.org",
            "192.0.2.7:443 y.x.a.org",
            true,
            "allow *.a.org",
        ),
        ("none +*.a.org", "192.0.2.7:443 a.org", false, "egress none"),
        (
            "none +*.a.org",
            "192.0.2.7:443 xa.org",
            false,
            "egress none",
        ),
        (
            "none +*.a.org -x.a.org",
            "192.0.2.7:443 x.a.org",
            false,
            "deny x.a.org",
        ),
        ("all -*:20-25", "192.0.2.7:25", false, "deny *:20-25"),
    ] {
        let expected = Verdict {
            is_allowed,
            rule: rule.to_owned(),
        };
        assert_eq!(judge(&rights(own, None), to), expected, "{own}: {to}");
    }
}

#[test]
fn only_names_that_could_be_reached_resolve() {
    for (own, limit, resolves) in [
        ("public", None, true),
        ("public -a.org", None, false),
        ("public -a.org:80", None, true),
        ("none +192.0.2.0/24", None, false),
        ("none +a.org:443", None, true),
        ("none +*:443", None, true),
        ("all", Some("none +b.org"), false),
    ] {
        assert_eq!(
            rights(own, limit).judge_name("a.org").is_allowed,
            resolves,
            "{own}"
        );
    }
}

#[test]
fn a_wrong_rule_is_explained() {
    for (text, error) in [
        ("https://a.org", RuleError::Url),
        ("a.org/simple", RuleError::Url),
        ("2001:db8::/32", RuleError::Ipv6),
        ("a.org:0", RuleError::Ports),
        ("a.org:9-8", RuleError::Ports),
        ("192.0.2", RuleError::Address),
        ("192.0.2.0/33", RuleError::Address),
        ("127.0.0.1:80", RuleError::Loopback),
        ("443", RuleError::Name),
        ("a.*.org", RuleError::Name),
        ("bücher.example", RuleError::Name),
        ("", RuleError::Name),
    ] {
        assert_eq!(text.parse::<Rule>(), Err(error), "{text}");
    }
    assert_eq!(
        "PyPI.org.:443".parse::<Rule>().unwrap().to_string(),
        "pypi.org:443"
    );
}

#[test]
fn a_change_without_scope_and_allow_rules_opens_nothing() {
    let before = policy("none +*.a.org");
    let change = |allow: &str, deny: &str| PolicyChange {
        allow: policy(allow).allow,
        deny: policy(deny).deny,
        ..PolicyChange::default()
    };
    assert_eq!(
        change("none", "none -x.a.org").apply_to(&before, "ann"),
        policy("none +*.a.org -x.a.org")
    );
    assert_eq!(
        change("none +b.org", "none").apply_to(&policy("all"), "ann"),
        policy("none +b.org")
    );
}

#[test]
fn a_separate_host_gets_no_headers_of_wider_wildcards() {
    let header = |hosts: &str| HeaderRule {
        hosts: hosts.parse().unwrap(),
        name: format!("X-{hosts}"),
        value: String::new(),
    };
    let change = PolicyChange {
        headers: ["own.a.org", "*.b.a.org", "*.a.org", "merged.a.org"]
            .map(header)
            .into(),
        separate_hosts: ["own.a.org", "*.b.a.org", "bare.a.org"]
            .map(|hosts| hosts.parse().unwrap())
            .into(),
        ..PolicyChange::default()
    };
    let rights = Rights {
        policy: Arc::new(change.apply_to(&policy("all"), "ann")),
        limit: None,
    };

    for (host, expected) in [
        ("other.a.org", "*.a.org"),
        ("merged.a.org", "*.a.org merged.a.org"),
        ("own.a.org", "own.a.org"),
        ("x.b.a.org", "*.b.a.org"),
        ("bare.a.org", ""),
    ] {
        let rules = rights.headers(host, 443).into_iter();
        let hosts: Vec<_> = rules.map(|rule| rule.hosts.to_string()).collect();
        assert_eq!(hosts.join(" "), expected, "{host}");
    }
}

#[test]
fn a_header_value_names_its_secrets() {
    let value = r#"{"a":{"b":1}} {{user}}:{{pass.word}} {{no name}}"#.to_owned();
    let rule = HeaderRule {
        hosts: "a.org".parse().unwrap(),
        name: "X".into(),
        value,
    };
    assert_eq!(rule.secrets().collect::<Vec<_>>(), ["user", "pass.word"]);
    let text: String = rule.pieces().map(|(text, _)| text).collect();
    assert_eq!(text, r#"{"a":{"b":1}} : {{no name}}"#);
}

const RULE: &str =
    r"(\*|(\*\.)?[ab]\.org|(10|127|169|192)\.(0|254)\.2\.[27](/(0|7|8|16|32))?)(:(80|1-443))?";

proptest! {
    #[test]
    fn a_rule_reads_its_own_text(text in prop_oneof![RULE, "[0-9a-cA.:*/-]{0,20}", ".{0,20}"]) {
        if let Ok(rule) = text.parse::<Rule>() {
            prop_assert_eq!(rule.to_string().parse(), Ok(rule));
        }
    }

    #[test]
    fn no_policy_reaches_beyond_its_limit(
        rules in prop::collection::vec(RULE, 0..6),
        address in r"(10|169|192)\.(0|254)\.2\.[27]",
        name in prop::option::of(r"(x\.)?[ab]\.org"),
    ) {
        let mut rules: Vec<Rule> = rules.iter().filter_map(|rule| rule.parse().ok()).collect();
        let limit = Arc::new(Policy { allow: rules.split_off(rules.len() / 2), ..Policy::default() });
        let policy = Arc::new(Policy { allow: rules, ..Policy::of(Scope::All) });
        let address: Ipv4Addr = address.parse().unwrap();
        let to = Destination { address, class: AddressClass::of(address), port: 80, name: name.as_deref() };
        let alone = Rights { policy: Arc::clone(&limit), limit: None }.judge(&to);
        let both = Rights { policy, limit: Some(limit) }.judge(&to);
        prop_assert!(alone.is_allowed || !both.is_allowed);
    }
}
