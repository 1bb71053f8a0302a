//! A disk that can become full or read-only.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

/// A small disk for an agent's state. It is unmounted when this is dropped.
#[derive(Debug)]
pub struct Disk(PathBuf);

impl Disk {
    /// Mounts a tmpfs of 4 MiB on a folder.
    pub fn mount(folder: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&folder)?;
        let mounted =
            Command::new("mount").args(["-t", "tmpfs", "-o", "size=4m", "tmpfs"]).arg(&folder).status()?;
        ensure!(mounted.success(), "cannot mount a tmpfs");
        Ok(Self(folder))
    }

    /// Uses up all free space.
    pub fn fill(&self) {
        // The error means that the disk is full.
        let _ = std::fs::write(self.0.join("junk"), vec![0; 8 << 20]);
    }

    /// Makes the filesystem read-only, as the kernel does after an I/O error. The mount stays writable, because the agent has
    /// a copy of it that [`Self::remount`] could not change back.
    pub fn fail(&self) -> Result<()> {
        self.remount("ro")?;
        self.remount("bind,rw")
    }

    /// Changes the options of the mount.
    pub fn remount(&self, options: &str) -> Result<()> {
        let options = format!("remount,{options}");
        let remounted = Command::new("mount").args(["-o", &options]).arg(&self.0).status()?;
        ensure!(remounted.success(), "cannot {options} a tmpfs");
        Ok(())
    }

    /// Deletes all files.
    pub fn erase(&self) -> Result<()> {
        let erased = Command::new("find").arg(&self.0).args(["-mindepth", "1", "-delete"]).status()?;
        ensure!(erased.success(), "cannot erase a tmpfs");
        Ok(())
    }

    /// Reverts [`Self::fill`].
    pub fn free(&self) -> Result<()> {
        std::fs::remove_file(self.0.join("junk")).context("freeing the disk")
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}
