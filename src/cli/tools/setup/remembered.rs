//! Applies the options of `serve` and `join` to a directory, by the rule of `enrolment::options`.

use anyhow::Result;
use packmaster_server::config::RawConfig;
use packmaster_server::enrolment::home::EnrolmentDirectory;
use packmaster_server::enrolment::options::GivenOptions;
use packmaster_server::errln;

use super::ports;

/// The options of a command, beside those that the directory has had.
pub(super) struct Options {
    given: GivenOptions,
    /// Those that take effect.
    pub new: GivenOptions,
    /// The last value of each.
    pub latest: GivenOptions,
}

impl Options {
    pub fn for_directory(home: &EnrolmentDirectory, given: GivenOptions) -> Result<Options> {
        let last = if home.configuration().exists() {
            home.metadata()?.options
        } else {
            GivenOptions::default()
        };
        let (mut new, latest) = (given.new_since(&last), given.or(&last));
        // Another port moves those that are derived from it, but none that an option has named.
        let port = new.clients.as_ref().and_then(|clients| clients.port);
        if port.is_some_and(|port| !ports::client_ports(home).contains(&port)) {
            (new.peer, new.http) = (latest.peer.clone(), latest.http.clone());
        }
        Ok(Options { given, new, latest })
    }

    pub fn has_new(&self) -> bool {
        self.new != GivenOptions::default()
    }

    /// The configuration that `apply` makes with the new options. Says if the repeated ones would make another.
    pub fn apply_to_node(
        &self,
        home: &EnrolmentDirectory,
        apply: impl Fn(&GivenOptions) -> Result<RawConfig>,
    ) -> Result<RawConfig> {
        let raw = apply(&self.new)?;
        if apply(&self.given.or(&self.new)).is_ok_and(|other| other.to_toml() != raw.to_toml()) {
            note_edit(home);
        }
        Ok(raw)
    }

    /// Call this after the configuration is written.
    pub fn remember(&self, home: &EnrolmentDirectory) -> Result<()> {
        Ok(home.change_note(|note| note.options = self.latest.clone())?)
    }
}

pub(super) fn note_edit(home: &EnrolmentDirectory) {
    errln!(
        "note: {} was edited after these options were first given, and the edit stays",
        home.configuration().display()
    );
}
