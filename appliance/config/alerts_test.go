package config

import (
	"strings"
	"testing"
)

func TestOnlyKnownAlertsCanBeSilenced(t *testing.T) {
	for name, want := range map[string]string{
		"database_unsave": "is not the name of an alert; did you mean database_unsafe?",
		"ForebayDown":     "is not the name of an alert; use one of acceptance_latency, backup_failing,",
	} {
		_, _, err := LoadDev("data", []string{"FOREBAY_ALERTS_SILENCED=[disk, " + name + "]"})
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), `"disk"`) {
			t.Errorf("%s: got %v, want only %q", name, err, want)
		}
	}
}
