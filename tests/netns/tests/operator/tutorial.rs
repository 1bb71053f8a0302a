//! Follows docs/start/tutorial.md in the shell that docs/tutorial.sh opens.
//!
//! A step with output is repeated until it matches, so it must be safe to repeat. A step without output runs once, and must
//! print nothing.

use std::io::{BufRead as _, BufReader, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use anyhow::{Context as _, Result, bail, ensure};
use weave_netns::command::{self, ChildGuard};
use weave_netns::tutorial::{self, Step, is_same_output};
use weave_netns::wait::deadline;
use weave_netns::{Lab, eventually, run_in_lab};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/tutorial.sh");
/// The line that the shell prints after each step.
const END_OF_STEP: &str = "end of the step";

/// The tutorial's shell. Its nodes and agents end with it.
struct Shell {
    process: ChildGuard,
    terminal: BufReader<UnixStream>,
}

impl Shell {
    /// Runs the script. The lab's underlay stands for the reader's machine.
    fn open(lab: &Lab) -> Result<Self> {
        let (terminal, other_end) = UnixStream::pair()?;
        terminal.set_read_timeout(Some(deadline()))?;
        let other_end = OwnedFd::from(other_end);
        let mut script = command::words(SCRIPT, [&lab.settings().binaries]);
        script.stdin(other_end.try_clone()?).stdout(other_end.try_clone()?).stderr(other_end);
        Ok(Self { process: ChildGuard(lab.underlay().start(script)?), terminal: BufReader::new(terminal) })
    }

    /// Runs commands, and returns all that the shell has printed since the last call.
    fn run(&mut self, commands: &str) -> Result<String> {
        writeln!(self.terminal.get_mut(), "{commands}\necho {END_OF_STEP}")?;
        let mut printed = String::new();
        for line in (&mut self.terminal).lines() {
            let line = line.with_context(|| format!("reading the shell's output after:\n{printed}"))?;
            if line == END_OF_STEP {
                return Ok(printed);
            }
            printed.extend([&line, "\n"]);
        }
        bail!("the shell has ended after:\n{printed}")
    }

    fn check(&mut self, step: &Step) -> Result<()> {
        step.check(&self.run(step.commands)?)
    }
}

#[test]
#[ignore = "needs root: make test"]
fn commands_of_the_tutorial_print_what_it_shows() {
    run_in_lab(|lab| {
        let steps = tutorial::steps_on_one_machine()?;
        let [first, steps @ .., last] = &steps[..] else { bail!("the page has no steps") };
        ensure!(first.commands == "sudo docs/tutorial.sh\n", "the first step is {first:?}");
        let own_network =
            || Ok::<_, anyhow::Error>([lab.underlay().ip("link")?, lab.underlay().nft("list ruleset")?]);
        let before = own_network()?;

        let mut shell = Shell::open(lab)?;
        shell.check(&Step { commands: "", output: first.output, excerpt: "" })?;
        for step in steps {
            if step.output.is_empty() {
                shell.check(step)?;
            } else {
                eventually("a step prints what the page shows", || shell.check(step))?;
            }
        }
        ensure!(own_network()? == before, "the tutorial has changed the machine's own network");

        shell.terminal.get_mut().write_all(last.commands.as_bytes())?;
        let status = eventually("the last step ends the shell", || {
            shell.process.0.try_wait()?.context("it still runs")
        })?;
        ensure!(status.success(), "the shell has ended with {status}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn only_placeholders_and_spacing_may_differ() {
    assert!(is_same_output("ok  …(node2) time=… ms", "ok 7a:3f(node2)   time=0.1 ms\n"));
    for printed in ["ok 7a:3f(node3) time=0.1 ms", "ok 7a:3f(node2) ttl=1 ms", "ok 7a:3f(node2) time=0.1", ""]
    {
        assert!(!is_same_output("ok …(node2) time=… ms", printed), "{printed}");
    }
}
