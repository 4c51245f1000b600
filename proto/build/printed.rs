//! Generates what `fpagent` needs to print messages: a word for each value of an enum, and `Serialize`.

use heck::{AsKebabCase, AsShoutySnakeCase, AsUpperCamelCase};
use prost_build::Config;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FileDescriptorProto, FileDescriptorSet,
    field_descriptor_proto::Type,
};

/// The messages that `fpagent` prints as they are. The names and the order of their fields are released output.
const MESSAGES: &[&str] = &[
    "Connection",
    "CreateTokenResponse",
    "DeleteNodeResponse",
    "Difference",
    "EndLeaseResponse",
    "Ending",
    "Event",
    "Group",
    "GroupMember",
    "GuestInfo",
    "HistoryStep",
    "HostCheck",
    "ImageFile",
    "IsolationLimit",
    "LayerMount",
    "Lease",
    "Limits",
    "MemoryMerging",
    "MemoryUse",
    "NodeAuthority",
    "NodeRoom",
    "PublishedPort",
    "Quota",
    "Rates",
    "Restored",
    "ScreenSize",
    "Secret",
    "SetKeepResponse",
    "Sharing",
    "SnapshotSchedule",
    "StayingVm",
    "StoreCheck",
    "StoreNode",
    "SuspendedCopies",
    "Token",
    "Transfer",
    "Usage",
    "VolumeMount",
];

/// Makes [`MESSAGES`] serializable, with times as text and enums as words.
pub fn derive_serialize(config: &mut Config, descriptors: &FileDescriptorSet) {
    let messages = public_files(descriptors).flat_map(|file| &file.message_type);
    for message in messages.filter(|message| MESSAGES.contains(&message.name())) {
        derive_for(config, message);
    }

    config.field_attribute(
        ".forkypig.v1.HostCheck.objects",
        r#"#[serde(skip_serializing_if = "Vec::is_empty")]"#,
    );
}

fn derive_for(config: &mut Config, message: &DescriptorProto) {
    let path = format!(".forkypig.v1.{}", message.name());
    config.message_attribute(
        &path,
        r#"#[derive(serde::Serialize)] #[serde(rename_all = "camelCase")]"#,
    );

    for field in &message.field {
        let function = match (field.r#type(), field.type_name().rsplit_once('.')) {
            (Type::Enum, Some((_, name))) => format!("word::<{name}, _>"),
            (Type::Message, Some((".google.protobuf", "Timestamp"))) => "time".to_owned(),
            _ => continue,
        };
        config.field_attribute(
            format!("{path}.{}", field.name()),
            format!(r#"#[serde(serialize_with = "crate::printed::{function}")]"#),
        );
    }
}

/// Returns the code of `word` and `Serialize` for all enums of the public API.
pub fn words(descriptors: &FileDescriptorSet) -> String {
    public_files(descriptors)
        .flat_map(|file| &file.enum_type)
        .map(words_of)
        .collect()
}

fn words_of(enumeration: &EnumDescriptorProto) -> String {
    let name = enumeration.name();
    let prefix = format!("{}_", AsShoutySnakeCase(name));

    let mut arms = String::new();
    for value in &enumeration.value {
        let variant = value.name().trim_start_matches(&prefix);
        let word = match variant {
            "UNSPECIFIED" => unspecified(name).to_owned(),
            _ => AsKebabCase(variant).to_string(),
        };
        arms += &format!("Self::{} => {word:?},", AsUpperCamelCase(variant));
    }

    format!(
        "impl {name} {{
            /// Returns the word that `fpagent` prints for this value.
            pub fn word(self) -> &'static str {{ match self {{ {arms} }} }}
        }}

        impl serde::Serialize for {name} {{
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {{
                serializer.serialize_str(self.word())
            }}
        }}\n"
    )
}

/// Returns the word for an enum's unset value: the default that applies then, if the enum has one.
fn unspecified(enumeration: &str) -> &'static str {
    match enumeration {
        "Accelerator" | "CaptureMode" => "auto",
        "EgressScope" => "none",
        "GuestAgent" => "forkypig",
        "NetworkKind" => "user",
        // A node that joined but never started has no role. Its state shows the difference from a learner.
        "NodeRole" => "learner",
        "RestartPolicy" => "never",
        "SpaceKind" => "other",
        "Unready" => "run",
        _ => "unknown",
    }
}

fn public_files(descriptors: &FileDescriptorSet) -> impl Iterator<Item = &FileDescriptorProto> {
    let files = descriptors.file.iter();
    files.filter(|file| file.package() == "forkypig.v1")
}
