//! The options of `serve` and `join` that go into the configuration.
//!
//! An option takes effect when its value is new. Leaving it out changes nothing, and neither does repeating it, so a
//! repeated command keeps what the user has edited since.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// `--host`, `--port`, and `--address` or `--listen`. Each can replace the others, so they count as one option.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClientOptions {
    pub host: Option<String>,
    pub port: Option<u16>,
    pub addresses: Vec<String>,
}

impl ClientOptions {
    pub fn if_any(self) -> Option<ClientOptions> {
        Some(self).filter(|given| *given != ClientOptions::default())
    }
}

macro_rules! given_options {
    ($($name:ident: $value:ty,)*) => {
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct GivenOptions {
            $(#[serde(skip_serializing_if = "Option::is_none")] pub $name: Option<$value>,)*
        }

        impl GivenOptions {
            /// Those that had another value, or none, in `last`.
            pub fn new_since(&self, last: &GivenOptions) -> GivenOptions {
                GivenOptions { $($name: if self.$name == last.$name { None } else { self.$name.clone() },)* }
            }

            /// These, and for the others their values in `last`.
            pub fn or(&self, last: &GivenOptions) -> GivenOptions {
                GivenOptions { $($name: self.$name.clone().or(last.$name.clone()),)* }
            }
        }
    };
}

given_options! {
    clients: ClientOptions,
    advertise: String,
    peer: String,
    http: String,
    owner: String,
    group: String,
    umask: String,
    log_file: PathBuf,
    log_level: String,
    allow_quit: bool,
    gcbytes: u64,
}
