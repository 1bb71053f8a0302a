//! Each test runs for every entry of the table.

use std::collections::BTreeSet;
use std::os::unix::fs::PermissionsExt as _;

use weave_reporting::notes::NotesReader;

use super::cleanup::files_with_prefix;
use super::*;

fn for_each_file(test: impl Fn(&DataFile, &Path, &NotesReader)) {
    for kind in ALL {
        let dir = tempfile::tempdir().unwrap();
        let (notes, shown) = Notes::with_reader();
        test(&kind.at(dir.path()).reporting_to(&notes), dir.path(), &shown);
    }
}

fn warnings(shown: &NotesReader) -> String {
    shown.borrow().values().cloned().collect()
}

#[test]
fn missing_file_is_no_problem_and_written_one_is_private() {
    for_each_file(|file, dir, shown| {
        assert_eq!(file.load(json::<u8>), None);
        file.remove().unwrap();
        file.write_json(&7).unwrap();
        assert_eq!(fs::read_to_string(file.path()).unwrap(), format!("{}7", file.kind.header));
        assert_eq!(file.path().metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!((file.load(json::<u8>), warnings(shown)), (Some(7), String::new()));
        file.remove().unwrap();
        assert_eq!(dir.read_dir().unwrap().count(), 0, "{file:?}");
    });
}

#[test]
fn damaged_or_newer_file_is_reported_and_not_deleted() {
    for text in ["", "HEADER[7,", "HEADER\0\0", "HEADER{\"version\":2}", "weave flow log, format 2\n[7]"] {
        for_each_file(|file, _, shown| {
            let text = text.replace("HEADER", file.kind.header);
            file.create_folder().unwrap();
            fs::write(file.path(), &text).unwrap();
            assert!(file.read(json::<Vec<u8>>).is_err() && file.exists(), "{file:?}");
            assert_eq!(file.load(json::<Vec<u8>>), None);
            let kept = file.damaged_path().unwrap_or_else(|| file.path.clone());
            assert!(warnings(shown).contains(kept.to_str().unwrap()), "{file:?}");
            assert_eq!(fs::read_to_string(kept).unwrap(), text);
        });
    }
}

#[test]
fn failed_write_keeps_the_file_and_warns_until_one_succeeds() {
    for_each_file(|file, _, shown| {
        file.write("7").unwrap();
        let error = file.write_with(|_| Err(ErrorKind::StorageFull.into())).unwrap_err().to_string();
        assert!(error.contains(file.kind.name), "{error}");
        assert_eq!(warnings(shown).contains(&error), file.kind.unsaved.is_some(), "{file:?}");
        assert_eq!(file.load(json::<u8>), Some(7));
        file.write("8").unwrap();
        assert_eq!(warnings(shown), "");
    });
}

#[test]
fn unwritable_directory_gives_the_same_error_each_time() {
    for_each_file(|file, dir, _| {
        fs::remove_dir(dir).unwrap();
        let [first, second] = ["7", "8"].map(|text| file.write(text).unwrap_err().to_string());
        assert_eq!(first, second);
    });
}

#[test]
fn cleaning_continues_after_an_error() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join(format!("{}folder", weave_files::TEMPORARY_PREFIX))).unwrap();
    let log = FLOW_LOG.at(dir.path());
    log.write("").unwrap();
    let temporary = log.path().with_file_name(format!("{}123456", weave_files::TEMPORARY_PREFIX));
    fs::write(&temporary, "").unwrap();

    assert!(remove_temporary_files(dir.path()).is_err());
    assert!(!temporary.exists());
}

#[test]
fn cleaning_finds_all_own_files_and_no_others() {
    for_each_file(|file, dir, _| {
        file.write("damaged").unwrap();
        file.load(json::<u8>);
        file.write("7").unwrap();
        let temporary = file.path().with_file_name(format!("{}123456", weave_files::TEMPORARY_PREFIX));
        let foreign = dir.join(".tmp123456");
        fs::write(&temporary, "").and_then(|()| fs::write(&foreign, "")).unwrap();
        let all = BTreeSet::from_iter(files_with_prefix(dir, "").unwrap());
        assert_eq!(Vec::from_iter(all.difference(&own_entries(dir).unwrap())), [&foreign]);
        remove_temporary_files(dir).unwrap();
        assert!(!temporary.exists() && foreign.exists() && file.exists(), "{file:?}");
    });
}
