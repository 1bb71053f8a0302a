#!/bin/sh
# Starts a test for cargo-nextest. A test without `#[ignore]` loses root's capabilities, so that it fails here if `cargo test` would
# fail for an ordinary user. It keeps the one that lets root enter the user's home directory.
#
# usage: drop-privileges.sh TEST-BINARY ARGUMENT...
case " $* " in
    *" --ignored "*) exec "$@" ;;
    *) exec setpriv --bounding-set=-all,+dac_read_search --inh-caps=-all "$@" ;;
esac
