#!/bin/sh
# Copies the pinned Badger module to bin/badger, applies packaging/badger/compaction.patch, and
# writes bin/badger/overlay.json. With that file as its -overlay, the go command sees a go.mod that
# replaces Badger with the copy. Unlike -modfile, the flag has no effect on any other module, so
# the programs that tests run can inherit it.
#
# Usage: patch-badger.sh, from the root of the repository.
set -eu
go=${GO:-go}
module=github.com/dgraph-io/badger/v4
patch=packaging/badger/compaction.patch
copy=bin/badger

# Tests run make while others are compiling, so a current copy must stay untouched.
inputs=$(echo "$PWD" | cat - go.mod $patch "$0" | cksum)
[ "$inputs" != "$(cat $copy/inputs 2>/dev/null)" ] || exit 0

want=$(sed -n 's/^Version: //p' $patch)
got=$("$go" list -overlay= -m $module)
if [ "$got" != "$module $want" ]; then
	echo "$patch is for Badger $want, but go.mod selects $got." \
		'Update the patch as packaging/badger/README.md describes.' >&2
	exit 1
fi
"$go" mod download -overlay= $module
original=$("$go" list -overlay= -m -f '{{.Dir}}' $module)

rm -rf $copy
mkdir -p bin
cp -R "$original" $copy
chmod -R u+w $copy
# test.sh finds tests by searching the whole tree.
find $copy -name '*_test.go' -delete
# GIT_DIR makes git behave the same inside and outside a repository.
GIT_DIR=/dev/null git -c core.autocrlf=false -C $copy apply --unidiff-zero <$patch

# The binary records the replacement, so its path must be relative for builds to be reproducible.
printf '\nreplace %s => ./%s\n' $module $copy | cat go.mod - >$copy/forebay.mod
root=$(printf '%s\n' "$PWD" | sed 's/[\\"]/\\&/g')
printf '{"Replace": {"%s/go.mod": "%s/forebay.mod"}}\n' "$root" "$root/$copy" >$copy/overlay.json
echo "$inputs" >$copy/inputs
