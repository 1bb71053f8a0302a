//! The configuration of a mesh in git, as docs/tasks/git.md describes it, and commands that overlap or are killed.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};
use weave_netns::command::{self, ChildGuard, Finished};
use weave_netns::lab::OUTSIDE;
use weave_netns::probe::{self, Server};
use weave_netns::wait::pause;
use weave_netns::{Host, Pod, eventually, run_in_lab};

const PAGE: &str = include_str!("../../../../../docs/tasks/git.md");

/// Returns the first line of the page that has this text.
fn line_with(text: &str) -> Result<&'static str> {
    PAGE.lines().find(|line| line.contains(text)).with_context(|| format!("the page lacks {text}"))
}

/// Returns a shell in the node's folder, as the user `alice` gets it from sudo.
fn shell(host: &Host, line: &str) -> Command {
    let weave = format!("weave() {{ {} \"$@\"; }}", host.agent_program().display());
    let mut shell = command::words("sh", ["-c", &format!("{weave}; {line}")]);
    shell.current_dir(host.folder()).env("WEAVE_RUN_DIR", host.run_dir()).env("SUDO_USER", "alice");
    shell
}

fn run(host: &Host, line: &str, status: i32) -> Result<String> {
    let finished = host.ns()?.finish(shell(host, line), "")?;
    ensure!(finished.code == Some(status), "{line}: {finished:?}");
    Ok(finished.output())
}

fn policy(namespace: &str) -> String {
    format!(
        "kind: NetworkPolicy\nmetadata: {{name: closed, namespace: {namespace}}}\nspec: {{podSelector: {{}}}}\n"
    )
}

/// Writes a directory for `weave apply`, with one policy. Returns its path.
fn directory(host: &Host, document: &str, namespace: &str) -> Result<PathBuf> {
    let dir = host.folder().join(namespace);
    fs::create_dir_all(dir.join("policies"))?;
    fs::write(dir.join("mesh.yaml"), document)?;
    fs::write(dir.join("policies/closed.yaml"), policy(namespace))?;
    Ok(dir)
}

#[test]
#[ignore = "needs git: make test-system"]
fn pipeline_of_the_page_checks_applies_and_reverts() {
    run_in_lab(|lab| {
        let [admin, hub, _office] = lab.locked_mesh(["admin", "hub", "office"], &[])?;
        let partner = (OUTSIDE.parse::<std::net::IpAddr>()?, 443).into();
        let _partner = Server::start_at(lab.underlay(), "partner", partner)?;
        let api = Pod::attach_as(&admin, admin.bare_pod("api")?, "api", ";K8S_POD_NAMESPACE=billing")?;
        let ensure_leaves_by = |exit: &Host| {
            let seen = eventually("the partner answers", || probe::ask_tcp(api.ns(), partner))?.client;
            ensure!(seen.ip() == exit.address(), "the partner sees {seen}, not {}", exit.name());
            Ok(())
        };
        let git = |line: &str| {
            run(&admin, &format!("git -c user.name=Bob -c user.email=bob@example.org {line}"), 0)
        };
        let (check, deploy) = (line_with("|| test $?")?, line_with("--message")?);
        ensure_leaves_by(&admin)?;

        run(&admin, line_with("weave export mesh/")?, 0)?;
        git("init --quiet && git add mesh")?;
        git("commit --message 'Export the mesh'")?;
        run(&admin, check, 0)?;
        ensure!(run(&admin, deploy, 0)?.contains("Nothing has changed"));

        let file = admin.folder().join("mesh/mesh.yaml");
        let example =
            PAGE.split("```").find_map(|block| block.strip_prefix("yaml\n")).context("no example")?;
        fs::write(&file, example)?;
        eventually("the preview has the flow", || {
            let shown = run(&admin, "weave apply mesh/ --dry-run", 7)?;
            for start in ["change gateways", "add    the route", "open   with", "These agents"] {
                ensure!(shown.contains(line_with(start)?.trim()), "{shown}");
            }
            ensure!(shown.contains("its own node hub"), "{shown}");
            Ok(())
        })?;
        for line in [check, deploy] {
            ensure!(run(&admin, line, 1)?.contains("--fail-on-opening forbids"));
        }

        fs::write(&file, example.replace("gateways: [office]\n", ""))?;
        git("commit --all --message 'Route \"billing\" via hub'")?;
        run(&admin, check, 0)?;
        ensure_leaves_by(&admin)?;
        ensure!(run(&admin, deploy, 0)?.contains("All 3 nodes have applied"));
        ensure_leaves_by(&hub)?;
        let log = admin.log();
        let entry =
            log.lines().find(|line| line.contains("key=routes")).context("the change is not logged")?;
        ensure!(
            entry.contains("user=alice") && entry.ends_with(r#" Bob: Route \"billing\" via hub""#),
            "{entry}"
        );
        let log = hub.log();
        let names_author =
            |line: &str| line.contains("changed the configuration") && line.contains("user=alice");
        ensure!(log.lines().any(|line| names_author(line) && line.contains("Bob: Route")), "{log}");
        run(&admin, "weave apply mesh/ --dry-run", 0)?;

        git("revert --no-edit HEAD")?;
        run(&admin, check, 1)?;
        run(&admin, "weave apply mesh/ --yes", 0)?;
        ensure_leaves_by(&admin)?;

        // A policy cannot be tried on the flows of a node that is off.
        hub.power_off()?;
        fs::create_dir_all(admin.folder().join("mesh/policies"))?;
        fs::write(admin.folder().join("mesh/policies/closed.yaml"), policy("blog"))?;
        let found = run(&admin, "weave apply mesh/ --dry-run --json 2>/dev/null", 4)?;
        ensure!(found.parse::<Value>()?["unanswered"][0] == "hub", "{found}");
        Ok(())
    });
}

/// Starts `weave` on a terminal, runs `meanwhile` while it waits at its question, and then confirms.
fn confirm_after(host: &Host, arguments: &str, meanwhile: &[&str]) -> Result<(bool, String)> {
    let line =
        format!("{} --run-dir={} {arguments}", host.agent_program().display(), host.run_dir().display());
    let mut script = command::words("script", ["--quiet", "--return", "--command", &line, "/dev/null"]);
    script.stdin(Stdio::piped()).stdout(Stdio::piped());
    let mut child = ChildGuard(host.ns()?.start(script)?);
    let mut output = child.0.stdout.take().context("no output")?;

    let mut shown = Vec::new();
    while !shown.ends_with(b"[y/N]") {
        let mut byte = [0];
        output.read_exact(&mut byte).with_context(|| String::from_utf8_lossy(&shown).into_owned())?;
        shown.extend(byte);
    }
    host.weave(meanwhile)?;
    child.0.stdin.as_mut().context("no input")?.write_all(b"y\n")?;
    output.read_to_end(&mut shown)?;
    Ok((child.0.wait()?.success(), String::from_utf8_lossy(&shown).into_owned()))
}

#[test]
#[ignore = "needs root: make test"]
fn confirmed_change_applies_only_to_the_previewed_state() {
    run_in_lab(|lab| {
        let [admin] = lab.locked_mesh(["admin"], &[])?;
        let blog = directory(&admin, "routes: []", "blog")?.display().to_string();
        let shop = directory(&admin, "routes: []", "shop")?.display().to_string();
        let policies = format!("policy apply {blog}/policies");
        let whole = format!("apply {blog}");

        for (line, meanwhile, part) in [
            (&policies, &["apply", "--yes", &shop][..], "the policies"),
            (&whole, &["set", "flow-readers=all"], "flow-readers"),
            (&whole, &["route", "add", "192.168.7.0/24", "--via=admin"], "the routes"),
        ] {
            let (is_done, shown) = confirm_after(&admin, line, meanwhile)?;
            let shown = Vec::from_iter(shown.split_whitespace()).join(" ");
            ensure!(!is_done && shown.contains(&format!("another command has changed {part}")), "{shown}");
            ensure!(admin.weave(&["policy", "show"])?.contains("shop"), "{line} has replaced the policies");
        }

        let (is_done, shown) = confirm_after(&admin, &policies, &["set", "flow-readers=admin"])?;
        ensure!(is_done && admin.weave(&["policy", "show"])?.contains("blog"), "{shown}");
        Ok(())
    });
}

#[test]
#[ignore = "needs root: make test"]
fn twenty_concurrent_commands_all_make_their_changes() {
    run_in_lab(|lab| {
        let [admin, member] = lab.locked_mesh(["admin", "member"], &[])?;
        let policies = directory(&admin, "", "shop")?.join("policies");
        // Three of these settings restart the agents.
        let settings =
            [("mtu", "1300"), ("no-shortcut", "true"), ("dns-domain", "a.test"), ("flow-readers", "all")];
        let mut lines = Vec::from_iter(settings.map(|(key, value)| format!("set {key}={value}")));
        lines.push(format!("policy apply --yes {}", policies.display()));
        lines.extend((0..15).map(|number| format!("route add 198.18.{number}.0/24 --via=member")));

        let admin = &*admin;
        let results: Vec<Result<Finished>> = thread::scope(|scope| {
            let start = |line| scope.spawn(move || admin.try_weave(&Vec::from_iter(str::split(line, ' '))));
            let threads = Vec::from_iter(lines.iter().map(String::as_str).map(start));
            threads.into_iter().map(|thread| thread.join().unwrap()).collect()
        });
        for (line, finished) in lines.iter().zip(results) {
            // On a busy machine, a node can be late, which is the status 4.
            let finished = finished?;
            ensure!(matches!(finished.code, Some(0 | 4)), "{line}: {finished:?}");
        }

        eventually("the member has all changes", || {
            let found = configuration(&member)?;
            ensure!(settings.iter().all(|(key, value)| found["settings"][key] == *value), "{found}");
            ensure!(member.weave(&["route", "list"])?.matches("198.18.").count() == 15, "{found}");
            ensure!(member.weave(&["policy", "show"])?.contains("shop"), "{found}");
            Ok(())
        })
    });
}

/// Returns the settings, with the routes, and the hash of the policies.
fn configuration(host: &Host) -> Result<Value> {
    let list = host.status(&[])?["membership"].take();
    Ok(json!({"settings": list["settings"], "policies": list["policies"]}))
}

fn apply(host: &Host, dir: &Path) -> Command {
    let run_dir = format!("--run-dir={}", host.run_dir().display());
    let mut apply = command::words(host.agent_program(), [&run_dir, "apply", "--yes"]);
    apply.arg(dir).stdout(Stdio::piped()).stderr(Stdio::null());
    apply
}

#[test]
#[ignore = "needs root: make test"]
fn killed_command_or_agent_leaves_the_old_or_the_new_configuration() {
    run_in_lab(|lab| {
        let [admin] = lab.locked_mesh(["admin"], &[])?;
        let dirs = [
            directory(&admin, "flow-readers: all\nroutes: [{to: 192.168.7.0/24, via: [admin]}]", "shop")?,
            directory(&admin, "often-off: [admin]\nroutes: [{to: 192.168.8.0/24, via: [admin]}]", "blog")?,
        ];
        let mut states = Vec::new();
        for dir in &dirs {
            admin.ns()?.succeed(apply(&admin, dir), "")?;
            states.push(configuration(&admin)?);
        }

        // The commit follows the preview's last line within milliseconds.
        for (round, micros) in [0, 0, 500, 1000, 2000, 4000, 8000, 30_000].into_iter().enumerate() {
            let other = usize::from(configuration(&admin)? == states[0]);
            let mut command = ChildGuard(admin.ns()?.start(apply(&admin, &dirs[other]))?);
            let output = BufReader::new(command.0.stdout.as_mut().context("no output")?);
            ensure!(
                output.lines().map_while(Result::ok).any(|line| line.contains("would restart")),
                "no preview"
            );
            pause(Duration::from_micros(micros));
            if round > 0 {
                admin.kill_agent()?;
            }
            drop(command);
            if round > 0 {
                admin.resume()?;
            }

            eventually("one of the directories describes the mesh", || {
                let found = configuration(&admin)?;
                let index = states.iter().position(|state| *state == found).context(found)?;
                admin.weave(&["apply", "--dry-run", &dirs[index].display().to_string()])
            })?;
        }
        Ok(())
    });
}
