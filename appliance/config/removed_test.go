package config

import (
	"slices"
	"strings"
	"testing"
)

func TestRemovedNamesAreIgnoredWithWarning(t *testing.T) {
	removedAlerts["low_toner"] = removal{"0.9.0", "use disk instead"}
	defer delete(removedAlerts, "low_toner")
	const setting = ": this setting was removed in 0.4.0 and is ignored; a node learns"
	const alert = ": alerts.silenced: the alert low_toner was removed in 0.9.0 and is ignored; use disk instead"
	for _, c := range []struct{ text, variable, want string }{
		{text: "delivery: {workers_per_channel: 32}", want: "forebay.yaml:1: delivery.workers_per_channel" + setting},
		{text: "delivery:\n  slow_workers_per_channel: auto",
			want: "forebay.yaml:2: delivery.slow_workers_per_channel" + setting},
		{variable: "FOREBAY_DELIVERY_WORKERS_PER_CHANNEL=8",
			want: "FOREBAY_DELIVERY_WORKERS_PER_CHANNEL: delivery.workers_per_channel" + setting},
		{text: "alerts: {silenced: [disk, low_toner]}", want: "forebay.yaml:1" + alert},
		{variable: "FOREBAY_ALERTS_SILENCED=[low_toner]", want: "FOREBAY_ALERTS_SILENCED" + alert},
	} {
		loaded, sources, err := loadText(t, c.text, c.variable)
		warnings := Warnings(loaded, sources)
		warnings = slices.DeleteFunc(warnings, func(w string) bool { return !strings.Contains(w, "was removed") })
		if err != nil || len(warnings) != 1 || !strings.Contains(warnings[0], c.want) {
			t.Errorf("%s%s: got the error %v and the warnings %q, want the warning %q",
				c.text, c.variable, err, warnings, c.want)
		}
	}
}

func TestMisspelledRemovedSettingIsAnError(t *testing.T) {
	for _, c := range []struct{ text, variable string }{
		{text: "delivery: {worker_per_channel: 32}"},
		{text: "buffer: {workers_per_channel: 32}"},
		{variable: "FOREBAY_DELIVERY_WORKER_PER_CHANNEL=8"},
	} {
		if _, _, err := loadText(t, c.text, c.variable); err == nil || !strings.Contains(err.Error(), "unknown") {
			t.Errorf("%s%s: got %v, want an unknown key or variable", c.text, c.variable, err)
		}
	}
}

// An old file would give a reused name a meaning that its author did not intend.
func TestRemovedNamesAreNotReused(t *testing.T) {
	for _, l := range leafSettingsOf(new(defaultConfig())) {
		if _, isRemoved := removedSettings[l.Key]; isRemoved {
			t.Errorf("the setting %s exists, but is listed as removed", l.Key)
		}
	}
	for _, name := range AlertNames {
		if _, isRemoved := removedAlerts[name]; isRemoved {
			t.Errorf("the alert %s exists, but is listed as removed", name)
		}
	}
}
