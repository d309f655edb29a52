#!/usr/bin/env bash
# Runs one tier of tests, then prints the numbers of passed, failed and skipped tests and the
# reasons for the skips. With CI=true, a skipped test is a failure, unless testenv.SkipIfShort or
# testenv.SkipIfRace has skipped it.
#
# Usage: test.sh TIER, from the root of the repository. The Makefile calls this script after it has
# built bin/forebay and bin/gotestsum. Three variables select and repeat tests:
#
#   PKG    packages, such as ./wal/..., forebay/httpapi/client or, in the system tier, ./packaging/test
#   RUN    a regular expression for go test -run
#   COUNT  how often each test runs (default 1)
set -euo pipefail

# The Go client is a separate module, which ./... does not match.
all_packages='./... forebay/httpapi/client'

# The packages with the most concurrency, slowest first. The system tier also runs their tests with -race.
race_packages=(./sink/dispatch ./wal ./httpapi ./sink/store/embedded ./raftstate ./raftstate/limiter
	./raftstate/breaker ./httpapi/wire/... ./raftstate/peernet ./sink/drain ./appliance/internal/replication)

count=${COUNT:-1}
failed=0

# go_test MINUTES ARGUMENT... runs tests without the result cache, and without go vet, which is part
# of make lint. MINUTES limits one run of a package's tests; go test's own limit covers all runs.
go_test() {
	"${GO:-go}" test -json -vet=off -count="$count" -timeout "$(($1 * count))m" "${@:2}" || failed=1
}

# go_test_untagged is go_test for the tiers that need no build tag. With -o, go keeps the test
# binaries, and links only those whose code has changed. -o also makes go write a symbol table and
# debug information, which -s turns off again. GOGC trades memory for CPU time in the compiler, the
# linker and the tests.
# One more package than there are CPUs uses the time in which tests wait for PostgreSQL. Do not do
# that in the system tier: its nodes run on real time, and an overloaded machine makes them fail.
go_test_untagged() {
	GOGC=${GOGC:-800} GOMEMLIMIT=1GiB go_test 20 -exec "env -u GOMEMLIMIT GOGC=${GOGC:-300}" \
		-p $(($(getconf _NPROCESSORS_ONLN) + 1)) -o bin/tests/ -ldflags=-s "$@"
}

# go_test_race runs the tests of race_packages with -race, except those that call testenv.SkipIfRace.
# With several processors, testing/synctest can crash the race detector itself
# (https://github.com/golang/go/issues/78156). The detector does not need real parallelism.
go_test_race() {
	local packages
	packages=$(selected "${race_packages[@]}") || return 0
	# shellcheck disable=SC2086
	CGO_ENABLED=1 GOGC=${GOGC:-300} go_test 40 -race -cpu 1 -run "${RUN:-}" $packages
}

# concurrently FUNCTION... runs functions that call go_test. Their output goes through files, because
# long lines would get mixed in a pipe. A pipeline starts them, because a script's background jobs
# ignore SIGINT, and so would the processes that their tests interrupt.
concurrently() {
	(($# > 0)) || return 0
	{
		"$1" >"$TMPDIR/$1.json" || failed=1
		exit $failed
	} | {
		concurrently "${@:2}" </dev/null
		exit $failed
	} || failed=1
	cat "$TMPDIR/$1.json" || failed=1
}

# tests_in SUFFIX prints a pattern for go test -run that matches the tests in all files whose names
# end in SUFFIX.
tests_in() {
	echo "^($(grep -rhoP --include="*$1" '^func \KTest\w+' . | grep -vx TestMain | paste -sd '|'))\$"
}

# packages_with SUFFIX prints the packages of the main module that have a file whose name ends in
# SUFFIX.
packages_with() {
	find . -name "*$1" -not -path './packaging/*' -not -path './bin/*' -printf '%h\n' | sort -u
}

# slow_tests prints a pattern for go test -run that matches the tests that call testenv.SkipIfShort.
slow_tests() {
	echo "^($(grep -rhoP --include='*_test.go' --exclude-dir=bin '^func \KTest\w+|testenv\.SkipIfShort\(' . |
		awk '/^Test/ { test = $0; next } { print test }' | paste -sd '|'))\$"
}

# slow_packages prints the packages that have such a test.
slow_packages() {
	grep -rlF --include='*_test.go' --exclude-dir=bin testenv.SkipIfShort . | xargs dirname | sort -u
}

# selected PACKAGE... prints those of the packages that PKG selects, in the given order. It fails if
# there are none.
selected() {
	if [[ -z ${PKG:-} ]]; then
		echo "$@"
		return
	fi
	# shellcheck disable=SC2086
	import_paths "$@" | grep -xF "$(import_paths $PKG)"
}

import_paths() { "${GO:-go}" list -e -tags system "$@"; }

# One function per test tier follows. PKG and the package lists are unquoted on purpose, so that the
# shell splits them into words.
# shellcheck disable=SC2086,SC2046

tier_default() {
	if [[ -n ${PKG:-}${RUN:-} ]]; then # they select from all tests without a build tag
		go_test_untagged ${RUN:+-run "$RUN"} ${PKG:-$all_packages}
		return
	fi
	# Slow packages start first, so that none of them runs alone at the end.
	go_test_untagged -short ./sink/store/postgres ./wal ./appliance/test/acceptance/guarantees $all_packages
}

tier_acceptance() {
	local longest='./appliance/test/acceptance/channels ./sink/dispatch ./sink/store/postgres'
	go_test_untagged -run "${RUN:-$(slow_tests)}" ${PKG:-$longest $(slow_packages)}
}

tier_system() {
	if [[ -z ${PKG:-} ]]; then
		system_tests $(packages_with _system_test.go | grep -vx ./appliance/test/browser)
		# The browser and the package's test machine mostly wait, and the race detector only computes.
		concurrently go_test_race browser_tests packaging_tests
	elif [[ $PKG == ./packaging/* ]]; then # a module of its own
		packaging_tests
	else
		system_tests $PKG
		go_test_race
	fi
}

system_tests() { go_test 40 -tags system -run "${RUN:-$(tests_in _system_test.go)}" "$@"; }
browser_tests() { system_tests ./appliance/test/browser; }

packaging_tests() {
	local packages=${PKG:-./packaging/test ./packaging/clients}
	cd packaging
	go_test 40 -tags system -run "${RUN:-}" ${packages//.\/packaging/.}
}

# The soak build tag raises the number of iterations of every randomized test.
tier_soak() {
	RAPID_CHECKS=1000 go_test 360 -tags system,soak -run "${RUN:-}" -skip '^TestMutants$' ${PKG:-$all_packages}
	# Repeat the acceptance tests with PostgreSQL for the nodes whose test chooses no store.
	local packages
	if packages=$(selected ./appliance/test/acceptance/{channels,guarantees,operations,api}); then
		FOREBAYTEST_DEFAULT_POSTGRES=1 go_test 60 -run "${RUN:-}" $packages
	fi
	FOREBAYTEST_RACE_SLOW=1 go_test_race
	[[ -z ${PKG:-}${RUN:-} ]] || return 0
	tier_fuzz
	tier_mutants
}

tier_fuzz() {
	local file target
	grep -roP --include='*_test.go' '^func \KFuzz\w+' . >"$TMPDIR/fuzz-targets"
	while IFS=: read -r file target; do
		[[ $target =~ ${RUN:-.} ]] && selected "$(dirname "$file")" >/dev/null || continue
		# By default, minimizing one new input can take a minute, which leaves no time for fuzzing.
		go_test 10 -run "^$target\$" -fuzz "^$target\$" -fuzztime "${FUZZTIME:-30s}" -fuzzminimizetime 20x "$(dirname "$file")"
	done <"$TMPDIR/fuzz-targets"
}

tier_mutants() {
	go_test 120 -tags soak -run "^TestMutants\$/^${RUN:-}" ./appliance
}

# Not a tier of tests: writes the fixtures of a release, and then checks them.
tier_fixtures() {
	go_test 10 -tags fixtures -run '^TestWriteFixtures$' ./appliance/test/acceptance/operations
	((failed)) || go_test 10 -tags fixtures -run '^TestReleaseFixtures' ./appliance/test/acceptance/operations
}

tier_containers() {
	cd packaging
	go_test 30 -tags containers -run TestContainerInstructionsWork ./test
}

# unmarked_skips FILE reads the output of go test -json. It prints the name and the last log line of
# each skipped test, except those that testenv.SkipIfShort or testenv.SkipIfRace has skipped.
unmarked_skips() {
	awk '
		!match($0, /"Package":"[^"]*","Test":"([^"\\]|\\.)*"/) { next }
		{ test = substr($0, RSTART + 11, RLENGTH - 12); sub(/","Test":"/, " ", test) }
		sub(/.*"Output":" +/, "") { sub(/\\n".*/, ""); if (!/^--- /) reason[test] = $0; next }
		/"Action":"skip"/ && reason[test] !~ /^[^ ]+ skipped with -(short|race):/ { print "SKIP " test ": " reason[test] }
	' "$1"
}

# swarm_coverage FILE reads the output of go test -json. It prints how often each rule of the simulation
# has applied in the soak, which gotestsum would show only after a failure.
swarm_coverage() {
	sed -n 's/.*"Test":"TestSwarmWithRandomSeeds","Output":" \{4\}\(.*\)\\n".*/\1/p' "$1"
}

# summarize prints the totals. gotestsum calls it after the run and sets the variables.
summarize() {
	local skips
	swarm_coverage "$GOTESTSUM_JSONFILE"
	skips=$(unmarked_skips "$GOTESTSUM_JSONFILE")
	if [[ -n $skips ]]; then
		echo "$skips"
	elif ((TESTS_SKIPPED > 0)); then
		echo 'All skipped tests are marked for another run: testenv.SkipIfShort or testenv.SkipIfRace.'
	fi
	echo "$((TESTS_TOTAL - TESTS_FAILED - TESTS_SKIPPED)) passed, $TESTS_FAILED failed, $TESTS_SKIPPED skipped"
	if ((TESTS_TOTAL == 0)); then
		echo 'No test has run. Check PKG and RUN, and that the test belongs to this tier.' >&2
		exit 1
	fi
	if [[ ${CI:-} == true && -n $skips ]]; then
		echo 'With CI=true, the skipped tests that are listed above are failures.' >&2
		exit 1
	fi
}

# temporary_root prints the parent directory for the tests' temporary files. Most of these files are
# databases that live for seconds, so they go to /dev/shm if there is plenty of free memory. Tests
# that inject disk faults create their own file systems.
temporary_root() {
	local min_free_kib=12000000 memory shm
	memory=$(awk '/^MemAvailable/ { print $2 }' /proc/meminfo)
	shm=$(df -k --output=avail /dev/shm | tail -n 1)
	if ((memory > min_free_kib && shm > min_free_kib)) && ! findmnt -no OPTIONS /dev/shm | grep -q noexec; then
		echo /dev/shm
	else
		echo "${TMPDIR:-/tmp}"
	fi
}

main() {
	if [[ ! $count =~ ^[1-9][0-9]*$ ]]; then
		echo "COUNT is '$count', but must be a positive integer." >&2
		exit 2
	fi
	# Root runs servers as other users, who must be able to read the tests' files.
	umask 022
	# The directory name is short because Unix socket paths, which include it, have a length limit.
	TMPDIR=$(mktemp -d "$(temporary_root)/fXXX")
	trap 'rm -rf "$TMPDIR"' EXIT
	chmod 1777 "$TMPDIR"
	# Tests use a copy of the binary, because the test of the Debian package rebuilds the original.
	cp bin/forebay "$TMPDIR/forebay"
	if [[ -z ${FOREBAY_TEST_POSTGRES:-} ]]; then
		FOREBAY_TEST_POSTGRES=$(packaging/scripts/find-postgres.sh "$TMPDIR")
	fi
	export TMPDIR FOREBAY_TEST_POSTGRES FOREBAYTEST_BINARY=$TMPDIR/forebay
	unset MAKEFLAGS # some tests run make themselves
	bin/gotestsum --format pkgname --format-hide-empty-pkg --hide-summary skipped \
		--jsonfile "$TMPDIR/events.json" --post-run-command "$0 --summarize" --raw-command -- "$0" --run "$1"
}

case $1 in
--run)
	"tier_$2"
	exit $failed
	;;
--summarize) summarize ;;
*) main "$1" ;;
esac
