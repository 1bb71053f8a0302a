//! The options on which all nodes of a mesh must agree. A node that joins *inherits* them from its token.
//!
//! The token has them as words of a command line, without those that have their default value. The node saves these words, and
//! uses them at each later start without a token. An option that the operator sets takes precedence.

use std::path::Path;

use anyhow::{Context as _, Result, anyhow, bail};
use weave_base::data_dir::{DataFile, MESH_OPTIONS};
use weave_base::text::{self, MAX_SETTINGS_MIB};
use weave_peer::JoinToken;
use weave_proto::names;
use weave_proto::peer::settings::DEFAULT_DOMAIN;

use super::values::parse_switch;
use super::{DEFAULT_RANGE, Settings, parse_ipv6_prefix, parse_range};

impl Settings {
    /// Returns the options for a join token, except `--encrypt`: that one also depends on the other nodes.
    pub fn mesh_options(&self) -> Vec<String> {
        let (range, domain) = (self.ipam.range.to_string(), self.dns.dns_domain.to_string());
        let options = [
            self.multicast.multicast.then(|| "--multicast".to_owned()),
            self.names.are_second().then(|| "--second-names".to_owned()),
            (range != DEFAULT_RANGE).then(|| format!("--ipalloc-range {range}")),
            self.ipam.ipv6_prefix.map(|prefix| format!("--ipv6-prefix {prefix}")),
            (domain != DEFAULT_DOMAIN && !self.kubernetes.kubernetes)
                .then(|| format!("--dns-domain={domain}")),
        ];
        options.into_iter().flatten().collect()
    }

    /// Applies the options of the join token, or else those that were saved from the last one.
    ///
    /// # Errors
    /// Returns an error if the options cannot be read, or if they contradict those of the operator.
    pub fn inherit(&mut self) -> Result<()> {
        let file = MESH_OPTIONS.at(&self.paths.data_dir);
        let (source, line) = match &self.identity.join {
            _ if self.kubernetes.kubernetes => return Ok(()),
            Some(token) => ("the join token".to_owned(), Ok(token.options.clone())),
            None => (file.path().display().to_string(), read(&file)),
        };
        let inherited = line.and_then(|line| self.inherit_all(&line, &source)).with_context(|| {
            format!("cannot use the options of {source}, so start with a new token from `weave token` on another node")
        })?;
        if inherited.is_empty() {
            return Ok(());
        }
        if let Some(refusal) = self.refusal() {
            bail!("{refusal} ({source} sets {inherited}; an option of this node takes precedence)");
        }
        tracing::info!("Options of the join token: {inherited}");
        Ok(())
    }

    /// Applies the options that the operator has not set, and returns them.
    fn inherit_all(&mut self, line: &str, source: &str) -> Result<String> {
        let mut inherited = Vec::new();
        for (name, value) in parse(line)? {
            if self.explicit.contains(name) {
                continue;
            }
            if self.set(name, value).map_err(|error| anyhow!("--{name}: {error}"))? {
                inherited.push(format!("--{name}={value}"));
            } else {
                let note = format!("--{name} has no effect in {source}: give it to the agent itself");
                tracing::warn!("{note}");
                self.notes.push(note);
            }
        }
        Ok(inherited.join(" "))
    }

    /// Sets an option. Returns false if it is none that nodes inherit.
    fn set(&mut self, name: &str, value: &str) -> Result<bool, String> {
        match name {
            "encrypt" => self.tunnels.encrypt = parse_switch(value)?,
            "multicast" => self.multicast.multicast = parse_switch(value)?,
            "second-names" => {
                self.use_names(if parse_switch(value)? { &names::SECOND } else { &names::USUAL })
            }
            "ipalloc-range" => self.ipam.range = parse_range(value)?,
            "ipv6-prefix" => self.ipam.ipv6_prefix = parse_ipv6_prefix(value)?,
            "dns-domain" => self.dns.dns_domain = value.parse()?,
            "outside-cluster" => self.kubernetes.outside_cluster = parse_switch(value)?,
            _ => return Ok(false),
        }
        Ok(true)
    }
}

/// Saves the options of a token for later starts.
pub fn save(data_dir: &Path, token: &JoinToken) -> Result<()> {
    let file = MESH_OPTIONS.at(data_dir);
    if read(&file).is_ok_and(|saved| saved == token.options) {
        return Ok(());
    }
    Ok(file.write(format!("{}\n", token.options))?)
}

/// Returns whether the agent gets `--second-names` from the token in this process's environment, or from an earlier one.
pub fn inherits_second_names(data_dir: &Path) -> bool {
    let token = std::env::var_os("WEAVE_TOKEN").and_then(|text| text.to_str()?.parse::<JoinToken>().ok());
    let line =
        token.map_or_else(|| read(&MESH_OPTIONS.at(data_dir)).unwrap_or_default(), |token| token.options);
    parse(&line).is_ok_and(|options| options.contains(&("second-names", "true")))
}

fn read(file: &DataFile) -> Result<String> {
    let line = file.read(|reader| text::decode(text::read_bytes(reader, MAX_SETTINGS_MIB)?))?;
    Ok(line.unwrap_or_default().trim().to_owned())
}

/// Returns the name and the last value of each option in `--switch --name value --name=value`.
fn parse(line: &str) -> Result<Vec<(&str, &str)>> {
    let mut options: Vec<(&str, &str)> = Vec::new();
    let mut words = line.split_whitespace().peekable();
    while let Some(word) = words.next() {
        let option = word.strip_prefix("--").context("a word is neither an option nor its value")?;
        let (name, value) = option
            .split_once('=')
            .unwrap_or_else(|| (option, words.next_if(|next| !next.starts_with("--")).unwrap_or("true")));
        options.retain(|(earlier, _)| *earlier != name);
        options.push((name, value));
    }
    Ok(options)
}
