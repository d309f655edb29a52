package transfer

import (
	"crypto/sha256"
	"fmt"
	"os"
	"reflect"
	"testing"
	"time"

	"forebay/appliance/config"
	"forebay/raftstate/account"
)

// exemptFields says why no toStored method sets a field of a stored type.
var exemptFields = map[string]string{
	"StoredAccount.Keys":          "the keys are imported one by one",
	"ProviderSettings.IsRemoved":  "removed settings are not exported",
	"Account.ActiveKeys":          "computed on read",
	"Account.Version":             "an ETag is valid only in one cluster",
	"Key.Version":                 "an ETag is valid only in one cluster",
	"Plan.Version":                "an ETag is valid only in one cluster",
	"ProviderSettings.Health":     "each cluster observes failures itself",
	"ProviderHealth.ChangedAt":    "each cluster observes failures itself",
	"ProviderHealth.ErrorCode":    "each cluster observes failures itself",
	"ProviderHealth.ErrorMessage": "each cluster observes failures itself",
	"ProviderHealth.IsFlapping":   "each cluster observes failures itself",
	"Health.FailingSince":         "each cluster observes failures itself",
	"Health.LastResponse":         "each cluster observes failures itself",
	"Health.DisableWarningSent":   "each cluster observes failures itself",
}

func readExample(t *testing.T, version int) []byte {
	t.Helper()
	data, err := os.ReadFile(fmt.Sprintf("testdata/version%d.json", version))
	if err != nil {
		t.Fatal(err)
	}
	return data
}

// The newest example must give every stored field a value. TestExampleExportsSurviveImport, in
// package acceptance, checks that the values are also exported again.
func TestEveryStoredFieldIsExportedOrExempt(t *testing.T) {
	f, err := Parse(readExample(t, FileVersion))
	if err != nil {
		t.Fatal(err)
	}
	cfg, _, err := config.LoadDev(t.TempDir(), nil)
	if err != nil {
		t.Fatal(err)
	}
	plan, _ := f.Plans[0].toStored(cfg)
	stored := []any{plan, f.Platforms[0].toStored(), f.PlatformKeys[0].toStored("")}
	for _, a := range f.Accounts {
		stored = append(stored, a.toStored("id"))
		for _, k := range a.Keys {
			stored = append(stored, k.toStored("id"))
		}
		for _, e := range a.Endpoints {
			stored = append(stored, e.toStored("id"))
		}
	}
	hasValue := map[string]bool{}
	recordFieldsWithValues(reflect.ValueOf(stored), hasValue)
	for name, isSet := range hasValue {
		if isExempt := exemptFields[name] != ""; isSet == isExempt {
			t.Errorf("%s must be either in the export format and its example, or in exemptFields", name)
		}
	}
	if got := reflect.TypeFor[account.State]().NumField(); got != 8 {
		t.Errorf("account.State now has %d fields: decide whether the new one is exported", got)
	}
}

func recordFieldsWithValues(v reflect.Value, hasValue map[string]bool) {
	switch kind := v.Kind(); {
	case kind == reflect.Pointer, kind == reflect.Interface:
		recordFieldsWithValues(v.Elem(), hasValue)
	case kind == reflect.Slice, kind == reflect.Map:
		for _, element := range v.Seq2() {
			recordFieldsWithValues(element, hasValue)
		}
	case kind == reflect.Struct && v.Type() != reflect.TypeFor[time.Time]():
		for field, value := range v.Fields() {
			name := v.Type().Name() + "." + field.Name
			hasValue[name] = hasValue[name] || !value.IsZero()
			recordFieldsWithValues(value, hasValue)
		}
	}
}

func TestReleasedExamplesAreUnchanged(t *testing.T) {
	for version, want := range map[int]string{
		1: "e3ce173df5a68fc76c50ef77cd4adf4306f422656cc2b0f529d0d608adcd6024",
		2: "b94822f78a54fa1be8bdfbe3b3ba51ca0625483c463598ecc86ccf431c1a74d3",
		3: "9ecda204e5a83fadc5e7d95d151b6d6816ff1163ab40e219c5e76d3254665c84",
	} {
		if got := fmt.Sprintf("%x", sha256.Sum256(readExample(t, version))); got != want {
			t.Errorf("the example of version %d has changed; add a new version instead", version)
		}
	}
}
