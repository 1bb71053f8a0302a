//! Decides which crate below `agent` may use which, by the tree in ARCHITECTURE.md.

/// The folders of the crates in the order of their rows, such as `io/node`.
pub(super) struct Layers(Vec<String>);

impl Layers {
    pub(super) fn read(architecture: &str) -> Self {
        let lines = architecture.lines().skip_while(|line| *line != "agent/").skip(1);
        let mut parent = "";
        let mut folders = Vec::new();
        for line in lines.take_while(|line| line.starts_with("  ")) {
            let name = line.split_whitespace().next().unwrap_or_default();
            if let Some(folder) = name.strip_suffix('/') {
                parent = folder;
                folders.push(folder.to_owned());
            } else {
                folders.push(format!("{parent}/{name}"));
            }
        }
        Self(folders)
    }

    pub(super) fn row(&self, folder: &str) -> Option<usize> {
        self.0.iter().position(|row| row == folder)
    }

    /// Returns whether the crate in the folder `own` may depend on `used`, which is a folder or the name of another crate.
    pub(super) fn allows(&self, own: &str, used: &str) -> bool {
        match used {
            "clap" => ["cli", "settings"].contains(&own),
            "kube" => own == "daemon/kube",
            _ if own == "cli" && used.starts_with("daemon/") => false,
            _ => self.row(used).is_none_or(|row| Some(row) > self.row(own)),
        }
    }
}

#[test]
fn imports_that_point_up_are_found() {
    let layers = Layers::read("agent/\n  cli/ a\n  daemon/ b\n    high c\n  io/ d\n    low e\nproto/ f");
    assert!(layers.allows("daemon/high", "io/low"));
    assert!(layers.allows("cli", "io/low"));
    assert!(layers.allows("io/low", "tokio"));
    assert!(!layers.allows("io/low", "daemon/high"));
    assert!(!layers.allows("daemon/high", "cli"));
    assert!(!layers.allows("cli", "daemon/high"));
    assert!(!layers.allows("io/low", "clap"));
    assert!(!layers.allows("cli", "kube"));
    assert_eq!(layers.row("io/other"), None);
}
