package appliance_test

import (
	"bytes"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// followed has the commands that the appliance advises and that change something, by the package whose texts name them, and the
// test that does what is advised, in the situation in which it is. A format verb in a command is written as %.
var followed = map[string]map[string]string{
	"appliance/config": {"backup --force FILE": "TestRestoreAsksTheDatabase", "token create NAME": "TestServerWithToken"},
	"appliance/cmd/forebay": {
		"verify --write-off":  "TestDatabaseGoneProcedure",
		"cluster remove NODE": "TestLostQuorumProcedure",
		"drain --wait":        "TestLostQuorumProcedure",
		"key create ACCOUNT":  "TestLostQuorumProcedure",
		"message release":     "TestRestoredStoreHolds",
		"token revoke NAME":   "TestRoles",
		"wal salvage":         "TestDamagedLogProcedure",
	},
	"appliance/loadtest": {"key create ACCOUNT": "TestLostQuorumProcedure"},
	"appliance/recovery": {
		"restore --component % %":          "TestPartsOfADataDirectory",
		"restore --component % --as-is":    "TestPartsOfADataDirectory",
		"restore --component raft --empty": "TestAdviceInACluster",
		"restore --component store %":      "TestWhatErrorsAdvise",
		"restore FILE --component %":       "TestPartsOfADataDirectory",
	},
	"appliance/outbox": {"outbox --print-schema": "TestRelayFollowsTheTransaction"},
	"appliance/reload": {"config reload": "TestReloadCommands",
		"config rollback %": "TestRollbackOfFilesThatTheServiceCannotWrite"},
	"appliance/tracking": {"account delete ID --waiting cancel": "TestAccountStopsAndEnds"},
	"appliance/monitor": {
		"verify --write-off":            "TestDatabaseGoneProcedure",
		"breaker auto %":                "TestEmergencyProcedures",
		"cluster add % ADDRESS":         "TestAdviceInACluster",
		"cluster certs":                 "TestCertificatesAreReadAgain",
		"cluster certs --dir new-certs": "TestWhoIsLetInNoMore",
		"cluster recover":               "TestAdviceInACluster",
		"config reload":                 "TestReloadCommands",
		"drain --wait":                  "TestDrainSaysWhatIsLeft",
		"config rollback %":             "TestReloadCommands",
		"message release":               "TestRestoredStoreHolds",
	},
	"httpapi/admin": {"token create NAME": "TestServerWithToken"},
	"raftstate": {
		"cluster add % %":                  "TestAdviceInACluster",
		"cluster add NODE ADDRESS":         "TestAdviceInACluster",
		"cluster certs":                    "TestRecoverAsksWithGoodCertificates",
		"cluster recover":                  "TestAdviceInACluster",
		"cluster remove %":                 "TestAdviceInACluster",
		"restore --component raft --empty": "TestAdviceInACluster",
		"restore FILE --component raft":    "TestPartsOfADataDirectory",
	},
	"raftstate/account": {"account set % --plan …": "TestReloadOfAPlanInUse",
		"account set ID": "TestAdminCommands", "token revoke NAME": "TestRoles"},
	"raftstate/peernet": {"cluster certs": "TestWhoIsLetIn", "restore --component raft --empty": "TestBeginAnewInAnotherGroup"},
	"raftstate/roster":  {"cluster remove %": "TestAdviceInACluster"},
	"raftstate/storage": {"restore FILE --component raft": "TestPartsOfADataDirectory"},
	"sink/dispatch":     {"message release": "TestRestoredStoreHolds"},
	"sink/embedded": {
		"restore --component store --as-is": "TestWhatErrorsAdvise",
		"restore FILE --component store":    "TestWhatErrorsAdvise",
	},
	"sink/postgres": {"database adopt": "TestStrangerOnTheDatabase"},
	"wal":           {"restore FILE --component wal": "TestPartsOfADataDirectory", "wal salvage": "TestWhatErrorsAdvise"},
}

// asks are the commands that change nothing.
var asks = regexp.MustCompile(`^(status|verify|serve|\w+ (list|show|status|verify|check|history|diff))\b`)

// TestPolicyAdvice: whoever does what the appliance says loses nothing. So each command that it advises is one that a test has
// followed, or changes nothing.
func TestPolicyAdvice(t *testing.T) {
	t.Parallel()
	declared, found := declaredTests(t), map[string]map[string]bool{}
	comment, joined := regexp.MustCompile(`(?m)(^|\s)//.*$`), regexp.MustCompile(`"\s*\+\s*"`)
	advice, verb := regexp.MustCompile("`forebay ([^`]+)`"), regexp.MustCompile(`[%{](\[\d\])?\w+}?`)
	sources(t, func(path string, text []byte) {
		folder := filepath.Dir(path)
		if strings.HasSuffix(path, "_test.go") || slices.Contains([]string{".md", ".yaml", ".yml"}, filepath.Ext(path)) ||
			slices.Contains([]string{"appliancetest", "sinktest"}, filepath.Base(folder)) || filepath.Base(path) == "help.txt" {
			return
		}
		if !bytes.Contains(text, []byte("`forebay")) { // much faster than the regular expressions
			return
		}
		text = joined.ReplaceAll(comment.ReplaceAll(text, nil), nil)
		for _, m := range advice.FindAllSubmatch(text, -1) {
			command := verb.ReplaceAllString(string(m[1]), "%")
			if found[folder] == nil {
				found[folder] = map[string]bool{}
			}
			found[folder][command] = true
			if test := followed[folder][command]; !asks.MatchString(command) && declared[test] == nil {
				t.Errorf("%s advises `forebay %s`: follow that in a test, in each situation in which it is printed, "+
					"and name the test in appliance/advice_test.go", path, command)
			}
		}
	})
	for folder, commands := range followed {
		for command := range commands {
			if !found[folder][command] {
				t.Errorf("%s no longer advises `forebay %s`", folder, command)
			}
		}
	}
}
