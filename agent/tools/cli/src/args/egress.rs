//! Options for egress policies, and the arguments of `vm egress`, `vm connections`, `limit` and `secret`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use domain::egress::Rule;
use proto::v1::{self, EgressScope};

use super::{common::Change, error::ValueError, isolation, owner::OwnerArg};

pub const EGRESS_EXAMPLES: &str = "\
Examples:
  fpagent vm egress demo                    # shows the policy
  fpagent vm egress demo --egress none
  fpagent vm egress demo --allow pypi.org --allow '*.pythonhosted.org:443'
  fpagent vm egress demo --egress public --deny '*:25' --allow 10.0.2.2:5432
  fpagent vm egress demo --inject 'api.github.com=Authorization: Bearer {{github}}'

--egress replaces the whole policy, and --allow all but its deny rules. --deny and --inject
alone add to it.
Connections that the new policy forbids are ended.";

pub const CONNECTIONS_EXAMPLES: &str = "\
Examples:
  fpagent vm connections demo
  fpagent vm connections demo -f -o json    # one object a line";

pub const LIMIT_EXAMPLES: &str = "\
Examples:
  fpagent limit set everyone --egress public
  fpagent limit set ci --allow pypi.org --allow '*.pythonhosted.org'
  fpagent limit ls
  fpagent limit isolation everyone --nested never --emulation never

A VM reaches only what both its own policy and its owner's limit allow. `everyone` is the
default for all owners without a limit, except `admin`.";

pub const SECRET_EXAMPLES: &str = "\
Examples:
  fpagent secret create github < token.txt
  fpagent vm egress demo --inject 'api.github.com=Authorization: Bearer {{github}}'
  fpagent secret ls";

/// What a policy opens without a rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Scope {
    /// All that the host reaches, except link-local addresses and the metadata services of clouds.
    All,
    /// The internet, but not the host and private networks.
    Public,
    /// Nothing.
    None,
}

/// Where guests may connect.
#[derive(Debug, Clone, Args)]
pub struct ReachArgs {
    /// What the guest may connect to, besides --allow [default: none with --allow, else unchanged or public].
    #[arg(long, value_enum, value_name = "SCOPE")]
    pub egress: Option<Scope>,
    /// Allow an address, a range, a name, *.NAME or *, each with an optional :PORT or :FIRST-LAST; repeatable.
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    pub allow: Vec<Rule>,
    /// Refuse these destinations, whatever else allows them; repeatable.
    #[arg(long, value_name = "RULE", value_delimiter = ',')]
    pub deny: Vec<Rule>,
}

/// The egress policy of VMs.
#[derive(Debug, Clone, Args)]
pub struct EgressArgs {
    #[command(flatten)]
    pub reach: ReachArgs,
    /// Set a header in HTTPS requests to a host, outside the guest; repeatable. {{NAME}} in the value stands for a
    /// secret.
    #[arg(long, value_name = "HOST=HEADER: VALUE", value_parser = header_rule)]
    pub inject: Vec<v1::HeaderRule>,
}

impl ReachArgs {
    pub fn policy(&self) -> v1::EgressPolicy {
        let scope = match self.egress {
            None => EgressScope::Unspecified,
            Some(Scope::All) => EgressScope::All,
            Some(Scope::Public) => EgressScope::Public,
            Some(Scope::None) => EgressScope::None,
        };
        v1::EgressPolicy {
            scope: scope.into(),
            allow: self.allow.iter().map(Rule::to_string).collect(),
            deny: self.deny.iter().map(Rule::to_string).collect(),
            ..v1::EgressPolicy::default()
        }
    }
}

impl EgressArgs {
    /// `None` if no option is given.
    pub fn policy(&self) -> Option<v1::EgressPolicy> {
        let policy = v1::EgressPolicy {
            headers: self.inject.clone(),
            ..self.reach.policy()
        };
        Some(policy).filter(|policy| *policy != v1::EgressPolicy::default())
    }
}

fn header_rule(text: &str) -> Result<v1::HeaderRule, ValueError> {
    let (hosts, header) = text.split_once('=').ok_or(ValueError::HeaderRule)?;
    let (name, value) = header.split_once(':').ok_or(ValueError::HeaderRule)?;
    Ok(v1::HeaderRule {
        hosts: hosts.trim().to_owned(),
        name: name.trim().to_owned(),
        value: value.trim().to_owned(),
    })
}

/// Arguments of `vm egress`.
#[derive(Debug, Args)]
pub struct SetEgressArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    #[command(flatten)]
    pub policy: EgressArgs,
    #[command(flatten)]
    pub change: Change,
}

/// Arguments of `vm connections`.
#[derive(Debug, Args)]
pub struct ConnectionsArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Continue with new entries, until interrupted.
    #[arg(short, long)]
    pub follow: bool,
}

/// Subcommands of `limit`.
#[derive(Debug, Subcommand)]
pub enum LimitCommand {
    /// Set the widest egress policy of an owner. It applies to running VMs, too.
    #[command(
        after_help = "Examples:\n  fpagent limit set everyone --egress public\n  fpagent limit set ann --allow pypi.org"
    )]
    Set {
        /// Name of the owner, or `everyone`.
        owner: String,
        #[command(flatten)]
        reach: ReachArgs,
        #[command(flatten)]
        change: Change,
    },
    /// List the egress limits of owners.
    #[command(after_help = "Examples:\n  fpagent limit ls -o json")]
    Ls,
    /// Remove the egress limit of an owner. The default applies again.
    #[command(after_help = "Examples:\n  fpagent limit rm ann")]
    Rm {
        /// Name of the owner, or `everyone`.
        owner: String,
        #[command(flatten)]
        change: Change,
    },
    /// Show or set which owners get nested virtualization and software emulation.
    #[command(after_help = isolation::ISOLATION_EXAMPLES)]
    Isolation(isolation::IsolationArgs),
}

/// Subcommands of `secret`.
#[derive(Debug, Subcommand)]
pub enum SecretCommand {
    /// Store a secret, encrypted. Reads one line from standard input, or asks for it.
    #[command(after_help = "\
Examples:
  fpagent secret create github
  fpagent secret create github --file token.txt --replace")]
    Create {
        /// Name of the secret.
        name: String,
        /// Read the value from this file.
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Give an existing secret the new value. Running VMs use it at once.
        #[arg(long)]
        replace: bool,
        #[command(flatten)]
        owner: OwnerArg,
        #[command(flatten)]
        change: Change,
    },
    /// List secrets, without their values.
    #[command(after_help = "Examples:\n  fpagent secret ls")]
    Ls {
        #[command(flatten)]
        owner: OwnerArg,
    },
    /// Delete a secret. Requests that need it fail from then on.
    #[command(after_help = "Examples:\n  fpagent secret rm github")]
    Rm {
        /// Name of the secret.
        name: String,
        #[command(flatten)]
        owner: OwnerArg,
        #[command(flatten)]
        change: Change,
    },
}
