//! Checks that modules form no cycle.
//!
//! Cycles are searched among *siblings*, the modules with the same parent, at every depth. A module counts together with all
//! modules below it. A module may use what its parent defines, but what the parent only imports counts for the module that has it.

use std::collections::{BTreeMap, BTreeSet};

use super::Source;

/// The names in a path. That of a module starts with the folder of its crate: `["agent/cli", "policy", "args"]`.
type Names<'a> = Vec<&'a str>;

impl Source {
    /// Returns the file's module. `None` for tests.
    fn module(&self) -> Option<Names<'_>> {
        let (folder, file) = self.path.split_once("/src/")?;
        if self.path.contains("tests/") || file.ends_with("tests.rs") {
            return None;
        }
        let names =
            file.trim_end_matches(".rs").split('/').filter(|name| !["lib", "main", "mod"].contains(name));
        Some([folder].into_iter().chain(names).collect())
    }

    /// Returns the paths in `use` declarations, and all others that start with `crate` or `super`, each from the top of the crate.
    /// A path into another crate looks like one into a submodule that does not exist. Comments and tests do not count.
    fn paths(&self) -> Vec<Names<'_>> {
        let Some(module) = self.module() else { return Vec::new() };
        let code = self.text.split("\nmod tests {").next().unwrap_or_default();
        let declarations = code.match_indices("use ").map(|(at, keyword)| at + keyword.len());
        let others = code.match_indices("crate::").chain(code.match_indices("super::")).map(|(at, _)| at);
        let mut written = Vec::new();
        for start in declarations.chain(others).collect::<BTreeSet<_>>() {
            let line_before = code[..start].rsplit('\n').next().unwrap_or_default();
            if !line_before.contains("//") && !line_before.ends_with("::") {
                parse_paths(&code[start..], Vec::new(), &mut written);
            }
        }
        written.iter().map(|path| absolute(&module, path)).collect()
    }
}

/// Adds the paths at the start of `text` to `found`, and returns the rest. `a::{b, c as d}` gives `a::b` and `a::c::d`, so that
/// the last name is always the imported one.
fn parse_paths<'a>(text: &'a str, mut path: Names<'a>, found: &mut Vec<Names<'a>>) -> &'a str {
    let text = text.trim_start();
    if let Some(group) = text.strip_prefix('{') {
        let mut rest = parse_paths(group, path.clone(), found).trim_start();
        while let Some(next) = rest.strip_prefix(',') {
            rest = parse_paths(next, path.clone(), found).trim_start();
        }
        return rest.strip_prefix('}').unwrap_or(rest);
    }
    let (name, rest) =
        text.split_at(text.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(text.len()));
    path.push(name);
    if let Some(next) = rest.strip_prefix("::").or_else(|| rest.strip_prefix(" as ")) {
        return parse_paths(next, path, found);
    }
    found.push(path);
    rest
}

/// Returns a path that is written in `module`, from the top of the crate.
fn absolute<'a>(module: &[&'a str], path: &[&'a str]) -> Names<'a> {
    let mut names = module.to_vec();
    for &name in path {
        match name {
            "crate" => names.truncate(1),
            "super" => drop(names.pop()),
            "self" => {}
            _ => names.push(name),
        }
    }
    names
}

/// Returns the imports that are part of a cycle between siblings.
pub(super) fn cycles(sources: &[Source]) -> Vec<String> {
    let mut imports = imports_between_siblings(sources);
    // A module that nobody uses, or that uses nobody, is in no cycle.
    loop {
        let (users, used): (BTreeSet<_>, BTreeSet<_>) = imports.iter().cloned().unzip();
        let before = imports.len();
        imports.retain(|(from, to)| used.contains(from) && users.contains(to));
        if imports.len() == before {
            break;
        }
    }
    imports
        .iter()
        .map(|(from, to)| format!("{} uses {} in a cycle", from.join("::"), to.join("::")))
        .collect()
}

/// Returns each pair of siblings of which the first uses the second.
fn imports_between_siblings(sources: &[Source]) -> BTreeSet<(Names<'_>, Names<'_>)> {
    let modules: BTreeMap<_, _> =
        sources.iter().filter_map(|source| Some((source.module()?, source.paths()))).collect();
    let mut imports = BTreeSet::new();
    for (module, paths) in &modules {
        for path in paths {
            // The two paths part below their common parent. If they never do, one lies inside the other.
            let Some(depth) = module.iter().zip(path).position(|(own, other)| own != other) else { continue };
            let (parent, name) = (&path[..depth], path[depth]);
            let parent_paths = modules.get(parent).into_iter().flatten();
            let imported_by_parent =
                parent_paths.filter(|it| it.starts_with(parent) && it.last() == Some(&name));
            let mut siblings = [path].into_iter().chain(imported_by_parent).filter_map(|it| it.get(..=depth));
            if let Some(sibling) = siblings.find(|it| modules.contains_key(*it))
                && *sibling != module[..=depth]
            {
                imports.insert((module[..=depth].to_vec(), sibling.to_vec()));
            }
        }
    }
    imports
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(path: &str, text: &str) -> Source {
        Source { path: format!("agent/src/{path}"), text: text.into() }
    }

    fn cycles_in(files: &[(&str, &str)]) -> Vec<String> {
        cycles(&files.iter().map(|(path, text)| source(path, text)).collect::<Vec<_>>())
    }

    #[test]
    fn cycle_at_the_top_is_found() {
        let files = [("a.rs", "crate::b"), ("b/mod.rs", "super::c"), ("c.rs", ""), ("c/d.rs", "crate::b")];
        assert_eq!(cycles_in(&files[..3]), Vec::<String>::new());
        assert_eq!(
            cycles_in(&files),
            ["agent::b uses agent::c in a cycle", "agent::c uses agent::b in a cycle"]
        );
    }

    #[test]
    fn nested_cycle_is_found_however_it_is_written() {
        let with = |import| {
            let parent = "pub use self::a::{A, Other as Renamed};\nstruct Parent;";
            cycles_in(&[
                ("m/mod.rs", parent),
                ("m/a.rs", "use super::b::B;"),
                ("m/b.rs", ""),
                ("m/b/c.rs", import),
            ])
        };
        for import in [
            "use crate::m::{x::{X, Y}, a::A};",
            "super::super::a::run()",
            "use crate::m::A;",
            "crate::m::Renamed",
        ] {
            let expected =
                ["agent::m::a uses agent::m::b in a cycle", "agent::m::b uses agent::m::a in a cycle"];
            assert_eq!(with(import), expected, "{import}");
        }
        for harmless in
            ["use crate::m::Parent;", "use super::B;", "// crate::m::a", "\nmod tests {\nuse crate::m::a;"]
        {
            assert_eq!(with(harmless), Vec::<String>::new(), "{harmless}");
        }
    }
}
