package testenv

import (
	"flag"
	"strconv"
	"sync"
	"testing"

	"pgregory.net/rapid"
)

// CheckProperty is rapid.Check, except that -short has no effect on it.
//
// With -short, rapid makes a fifth of its checks and half of its steps. `make test` passes that flag
// and is the only run of most properties. Those with fewer than five checks would pass unchecked.
func CheckProperty(t rapid.TB, property func(*rapid.T)) {
	t.Helper()
	compensateForShort()
	rapid.Check(t, property)
}

var compensateForShort = sync.OnceFunc(func() {
	if !testing.Short() {
		return
	}
	for name, factor := range map[string]int{"rapid.checks": 5, "rapid.steps": 2} {
		value := flag.Lookup(name).Value
		if err := value.Set(strconv.Itoa(factor * value.(flag.Getter).Get().(int))); err != nil {
			panic(err)
		}
	}
})
