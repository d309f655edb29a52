package transfer

import (
	"slices"
	"testing"
)

func TestEndpointWithoutTypesReceivesAllEvents(t *testing.T) {
	f, err := Parse([]byte(`{"format": "forebay-accounts", "version": 1,
		"accounts": [{"endpoints": [{}, {"types": []}]}]}`))
	if err != nil {
		t.Fatal(err)
	}
	for i, want := range [][]string{{"*"}, {}} {
		if got := f.Accounts[0].Endpoints[i].Types; !slices.Equal(got, want) {
			t.Errorf("endpoint %d has the types %q, want %q", i, got, want)
		}
	}
}
