#!/bin/sh
# Prints a warning if a Go release has known vulnerabilities in code that Forebay calls.
#
# Usage: warn-about-old-go.sh VERSION, where VERSION is the output of `go env GOVERSION`.
set -eu

# The lowest patch release of each Go version for which `make vulncheck` finds nothing, according to
# the vulnerability database of 2026-11-05, and in which a redirect to a long Unicode host name does
# not cost 0.3 s of CPU time. The production checklist names the same releases.
patched_releases='1.26.12 1.27.5'

for release in $patched_releases; do
	minor=${release%.*}
	case $1 in
	"go$minor".*) patch=${1#"go$minor".} && patch=${patch%%[!0-9]*} ;;
	"go$minor"rc*) patch=0 ;;
	*) continue ;;
	esac
	if [ "$patch" -lt "${release##*.}" ]; then
		echo "Warning: $1 has known vulnerabilities in code that Forebay calls." \
			"For production, build with Go $release or a later patch release (https://go.dev/dl)." >&2
	fi
done
