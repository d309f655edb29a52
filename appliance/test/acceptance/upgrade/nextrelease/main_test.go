package main

import "testing"

func TestNextReleaseEditsMatchCurrentSource(t *testing.T) {
	if _, err := changedFiles(); err != nil {
		t.Error(err)
	}
}
