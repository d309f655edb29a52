#!/usr/bin/env bash
# Runs one tier of tests, then prints the numbers of passed, failed and skipped tests and the
# reasons for the skips. With CI=true, a skipped test is a failure.
#
# Usage: test.sh TIER, from the root of the repository. The Makefile calls this script after it has
# built bin/forebay and bin/gotestsum. Two variables select the tests to run:
#
#   PKG  packages of the main module, such as ./wal/..., or forebay/httpapi/client
#   RUN  a regular expression for go test -run
set -euo pipefail

# The Go client is a separate module, which ./... does not match.
all_packages='./... forebay/httpapi/client'

acceptance_packages=(./appliance/acceptance/{channels,guarantees,operations,api})

# The tests in acceptance/guarantees that the default tier runs: the properties, and the fault tests
# that packaging/doc/criteria.md lists for the guarantees. The acceptance tier runs all the others.
default_acceptance_tests='^(TestProperty.*|TestCrashLosesNothing|TestNodeWithoutQuorumEnforcesItsShareOfPlan|TestWALReplicaSurvivesLossOfNode)$'

# The packages with the most concurrency, slowest first. The system tier also runs their tests with -race.
race_packages=(./sink/dispatch ./wal ./httpapi ./sink/embedded ./raftstate ./raftstate/limiter
	./raftstate/breaker ./httpapi/wire/... ./raftstate/peernet ./sink/drain ./appliance/replication)

# These tests change a cluster member's address. hashicorp/raft 1.7.3 then reads the member's
# unchanged ID without holding its lock (https://github.com/hashicorp/raft/issues/681), and Go's race
# detector cannot ignore a dependency. These tests therefore never run with -race.
raft_address_tests='^(TestClusterRestartIsSafeForAnyDiskLossAndStartOrder|TestRestoredNodesFormOneClusterWithNewestState|TestNodeAddressChangeIsReplicated|TestConfiguredPeersAreNotAddedAutomatically)$'

# These tests simulate long loads, or measure memory and disk space. They run in the acceptance tier
# instead of the default one. The race detector makes them several times slower, so only the soak
# tier races them.
load_tests=(
	# sink/dispatch
	'Test.*DoNotDelayBystander'
	TestAccountsShareTheProvidersRetryBudget
	TestBacklogDrainsAtCapacityOfSmallReceiver
	TestBrokenURLsDoNotDelayOtherURLsOfHost
	TestBulkEmailToInvalidAddressesDoesNotDelayOtherEmail
	TestConcurrencyFollowsDemand
	TestEndpointKeepsItsLimitWhileIdleAndRaisesItOnlyWhileUsed
	TestFallbackTakesOverProviderThatThrottlesEverything
	TestNoMessageFailsPermanentlyWhileRelayRejectsAllMessages
	TestRejectionsDoNotDelayOtherMessages
	TestRetriesWithoutBudgetLeaveTheCacheToOtherMessages
	TestScatteredRefusalsDoNotLimitLargeHost
	TestThrottleAdaptsToRelayLimit
	TestURLsOfSmallServerShareOneLimit
	# wal and the stores
	TestCostDoesNotDependOnOtherAccounts
	TestDiskUsageLevelsOffWithExpiringKeys
	TestIdempotencyKeysDoNotCountTowardDiskLimit
	TestMemoryIsBoundedAtAnyBacklog
	TestReadsHoldBoundedMemory
	TestIdleStoreGivesDiskSpaceBack
	TestRetentionFreesDiskSpace
	TestElectionDuringSlowCommitsDelaysNoTakeover
	TestSlowCommitsEndNoLeaseAndPreventNoTakeover
	# sink/outbound
	TestManyHostsStayWithinLimitAndSpareBystander
	TestRemotePartiesCannotExceedTheirCharge
	# httpapi
	TestEveryRouteIsChargedForWhatItsClientsLeaveUnread
	# appliance and its simulations
	TestSampleIsNoWorseThanRecorded
	TestSequenceNumbersInDatabaseAreNeverReused
	TestShortStallsCauseNoTakeover
	# raftstate/limiter, whose simulation runs one task at a time
	'TestScenario([01].|20).*'
	TestCheckerDetectsInjectedBugs
	TestPrefetchedTokensLastThroughLeaderElection
	# raftstate
	TestChargeIsCloseAboveMeasuredHeapForWorstShapes
	TestCreatingAndDeletingEndpointsLeavesBoundedHistory
	TestEveryCommandIsChargedForTheHeapThatItKeeps
	TestNoCommandOfAnAccountGrowsTheStateBeyondItsLimits
)

# These tests take a second or more each, so the default tier leaves them to the acceptance tier too.
# Unlike load_tests, those in race_packages are still raced in the system tier.
slow_tests=(
	# sink/postgres
	TestAdviceDuringFailoverIsToWait
	TestBusyNodeKeepsLeaseWhileMonitorCannotConnect
	TestCreatingTablesMayOutlastTransactionTimeout
	TestDatabaseTakesOneCopyFromEachNode
	TestDeposedPrimaryRenewsNoLease
	TestDialsAreThrottledDuringOutage
	TestElectionsDoNotChangeWhetherDatabaseCountsAsStuck
	TestImportKeepsSourceWhileCopyDiffers
	TestImportStopsWhileLiveDataDiffers
	TestImportSurvivesInterruptionAtEveryStep
	TestImportedBounceLeavesAnExistingComplaint
	TestInsertsSucceedWhileStoreIsReconfigured
	TestLeaseIsRenewedOncePerHeartbeatInterval
	TestLostHeartbeatCausesNoEarlyTakeover
	TestNodeStartsWhenLatestEpochWasNeverWritten
	TestNodeThatStartsDuringStallFindsPromotedStandby
	TestNodesRecoverWhenPrimaryDiesSilently
	TestOldPrimaryIsFencedAfterFailover
	TestOnlyObservedSilenceCausesQueueTakeover
	TestPausedNodeDoesNotMistakeDatabaseForStaleCopy
	TestRetentionWaitsForImport
	TestStalledClaimDoesNotLetLeaseExpire
	TestStallsAbortNothing
	TestStandbyIsSkippedWithoutTargetSessionAttrs
	TestStandbyReplacesPrimaryThatHasLostIt
	TestStoreIsUsableBeforeHistoryIsImported
	TestStoreScenarios
	# sink/dispatch
	TestBacklogDrainsAtTheProvidersRate
	TestBacklogOfManyAccountsIsReadInLargeBatches
	TestCrashRepeatsOnlyAttemptsWithUnrecordedOutcome
	TestEndpointChangeSendsOrCancelsPendingMessages
	TestEndpointThatThrottlesReceivesAllMessages
	TestLargeCriticalMessagesDoNotTakeWholeRead
	TestLastRetryComesBeforeExpiry
	TestQueueTakeoverDuplicatesOnlyInFlightMessages
	TestRandomOperationsPreserveInvariants
	TestSlowDestinationsDoNotDelayHealthyOnes
	TestSlowURLsOfFastHostAreNotHeldAtLowestLimit
	TestStalledProviderDoesNotDelayOtherChannels
	TestWatchdogReportsOnlyOverdueMessages
	# wal and sink/embedded
	TestBitFlipInAnyFileIsDetectedOrHarmless
	TestCompactionThatCannotReadTableKeepsAndMarksIt
	TestCompactionYieldsToTrafficAndShutdown
	TestCorruptOldTableNeverAppearsAsAbsence
	TestDiskUsageIsBoundedUnderSteadyLoad
	TestDrainedBacklogFreesDiskSpace
	TestDueAndExpiredDeliveriesAreShared
	TestFullCompactionEndsUnderTraffic
	TestMissingAndTruncatedFilesAreReported
	TestSalvageRecoversMostMessages
	TestSearchForExpiredDeliveriesSkipsEachTombstoneOnce
	# httpapi
	TestEventLoopAndNetHTTPRouteIdentically
	TestInvalidAccountNameIsRejected
	TestRejectionDoesNotWaitForBody
	# raftstate
	TestClusterRestartIsSafeForAnyDiskLossAndStartOrder
	TestLeaderReportsMemberThatDoesNotCatchUp
	TestNodesConvergeAfterFaults
	# appliance and its simulations
	TestDataDirLossIsDetectedAndRecoverable
	TestEveryConfigKeyAppliesLiveOrNeedsRestartAsTagged
	TestLostDiskLosesNoAcknowledgedMessage
	TestNoSubmissionFailsDuringReloadUnderLoad
	TestOnlyAProvidersOwnFailureIsBlamedOnIt
	TestOperationsLogOnlyDeclaredFields
	TestPagesStayOpenWhileFailedMessagesWait
	TestReceiverEndsUpWithTheTruth
	TestReloadAppliesEveryChannelConfigKey
	TestVerificationIncludesSequenceNumbersOfPreviousWAL
	# appliance/cmd/forebay
	TestAccountExportAndImportCommands
	TestClusterRestoreOverNewerFormatKeepsNoRaftState
	TestCommandsInManualAreValid
	TestDevModeBannerSaysWhichChannelsReallySend
	TestSuggestedCommandsAreValid
	TestUpgradeCheckFollowsNodeAndCluster
)

# any_of TEST... prints a pattern for go test -run or -skip.
any_of() { (IFS='|' && echo "^($*)\$"); }

load_pattern=$(any_of "${load_tests[@]}")
long_pattern=$(any_of "${load_tests[@]}" "${slow_tests[@]}")

# These are as slow with the race detector, but the default tier runs all properties.
slow_properties='^(TestProperty13_SlidingWindowUnderFaults|TestProperty19_BatchMemoryIsConstant)$'

failed=0

# go_test runs tests without the result cache, and without go vet, which is part of make lint.
go_test() {
	"${GO:-go}" test -json -vet=off -count=1 "$@" || failed=1
}

# go_test_untagged is go_test for the tiers that need no build tag. With -o, go keeps the test
# binaries, and links only those whose code has changed. -o also makes go write a symbol table and
# debug information, which -s turns off again. GOGC trades memory for CPU time in the compiler, the
# linker and the tests.
# One more package than there are CPUs uses the time in which tests wait for PostgreSQL. Do not do
# that in the system tier: its nodes run on real time, and an overloaded machine makes them fail.
go_test_untagged() {
	GOGC=${GOGC:-800} GOMEMLIMIT=1GiB go_test -exec "env -u GOMEMLIMIT GOGC=${GOGC:-300}" \
		-p $(($(getconf _NPROCESSORS_ONLN) + 1)) -o bin/tests/ -ldflags=-s -timeout 20m "$@"
}

# go_test_race SKIP runs the tests of race_packages with -race, except those that match SKIP.
# With several processors, testing/synctest can crash the race detector itself
# (https://github.com/golang/go/issues/78156). The detector does not need real parallelism.
go_test_race() {
	CGO_ENABLED=1 GOGC=${GOGC:-300} go_test -timeout 40m -race -cpu 1 -run "${RUN:-}" -skip "$1" "${race_packages[@]}"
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

# long_packages prints the packages that have one of load_tests or slow_tests.
long_packages() {
	printf '^func %s[(]\n' "${load_tests[@]}" "${slow_tests[@]}" |
		grep -rlE --include='*_test.go' -f - --exclude-dir=bin . | xargs dirname | sort -u
}

import_paths() { "${GO:-go}" list "$@"; }

# One function per test tier follows. PKG and the package lists are unquoted on purpose, so that the
# shell splits them into words.
# shellcheck disable=SC2086,SC2046

tier_default() {
	if [[ -n ${PKG:-}${RUN:-} ]]; then # they select from all tests without a build tag
		go_test_untagged ${RUN:+-run "$RUN"} ${PKG:-$all_packages}
		return
	fi
	# go test has one -run for all packages, so the acceptance tests get theirs from a variable.
	export FOREBAYTEST_ACCEPTANCE_RUN=$default_acceptance_tests
	# Slow packages start first, so that none of them runs alone at the end.
	go_test_untagged -skip "$long_pattern" ./sink/postgres ./wal ./appliance/acceptance/guarantees \
		$(import_paths $all_packages | grep -vxF "$(import_paths "${acceptance_packages[@]}")")
}

tier_acceptance() {
	if [[ -n ${RUN:-} ]]; then
		go_test_untagged -run "$RUN" "${acceptance_packages[@]}" $(long_packages)
	else
		go_test_untagged -skip "$default_acceptance_tests" "${acceptance_packages[@]}"
		# sink/dispatch and sink/postgres take longest, so they start first.
		go_test_untagged -run "$long_pattern" ./sink/dispatch ./sink/postgres $(long_packages)
	fi
}

tier_system() {
	system_tests ${PKG:-$(packages_with _system_test.go | grep -vx ./web)}
	# The browser and the package's test machine mostly wait, and the race detector only computes.
	[[ -n ${PKG:-} ]] || concurrently race_tests browser_tests packaging_tests
}

system_tests() { go_test -timeout 40m -tags system -run "${RUN:-$(tests_in _system_test.go)}" "$@"; }
browser_tests() { system_tests ./web; }
packaging_tests() { cd packaging && go_test -timeout 40m -tags system -run "${RUN:-}" ./test ./clients; }
race_tests() { go_test_race "$raft_address_tests|$load_pattern|$slow_properties"; }

# The soak build tag raises the number of iterations of every randomized test.
tier_soak() {
	RAPID_CHECKS=1000 go_test -timeout 6h -tags system,soak -run "${RUN:-}" -skip '^TestMutants$' ${PKG:-$all_packages}
	# Repeat the acceptance tests with PostgreSQL for the nodes whose test chooses no store.
	local selected
	if selected=$(import_paths ${PKG:-$all_packages} | grep -xF "$(import_paths "${acceptance_packages[@]}")"); then
		FOREBAYTEST_DEFAULT_POSTGRES=1 go_test -timeout 1h -run "${RUN:-}" $selected
	fi
	[[ -n ${PKG:-} ]] || go_test_race "$raft_address_tests"
	[[ -z ${PKG:-}${RUN:-} ]] || return 0
	tier_fuzz
	tier_mutants
}

tier_fuzz() {
	local file target
	grep -roP --include='*_test.go' '^func \KFuzz\w+' . >"$TMPDIR/fuzz-targets"
	while IFS=: read -r file target; do
		# By default, minimizing one new input can take a minute, which leaves no time for fuzzing.
		go_test -run "^$target\$" -fuzz "^$target\$" -fuzztime "${FUZZTIME:-30s}" -fuzzminimizetime 20x "$(dirname "$file")"
	done <"$TMPDIR/fuzz-targets"
}

tier_mutants() {
	go_test -timeout 2h -tags soak -run "^TestMutants\$/^${RUN:-}" ./appliance
}

# Not a tier of tests: writes the fixtures of a release, and then checks them.
tier_fixtures() {
	go_test -tags fixtures -run '^TestWriteFixtures$' ./appliance/acceptance/operations
	((failed)) || go_test -tags fixtures -run '^TestReleaseFixtures' ./appliance/acceptance/operations
}

tier_containers() {
	cd packaging
	go_test -timeout 30m -tags containers -run TestContainerInstructionsWork ./test
}

# summarize prints the totals. gotestsum calls it after the run and sets the TESTS_* variables.
summarize() {
	echo "$((TESTS_TOTAL - TESTS_FAILED - TESTS_SKIPPED)) passed, $TESTS_FAILED failed, $TESTS_SKIPPED skipped"
	if [[ ${CI:-} == true && $TESTS_SKIPPED -gt 0 ]]; then
		echo 'With CI=true, a skipped test is a failure. The reasons are listed above.' >&2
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
	bin/gotestsum --format pkgname --format-hide-empty-pkg --post-run-command "$0 --summarize" \
		--raw-command -- "$0" --run "$1"
}

case $1 in
--run)
	"tier_$2"
	exit $failed
	;;
--summarize) summarize ;;
*) main "$1" ;;
esac
