package testenv

import "testing"

func TestSeedIsSharedByATestAndItsSubtests(t *testing.T) {
	t.Setenv("FOREBAY_TEST_SEED", "")
	var seeds [2]uint64
	for i := range seeds {
		t.Run("test", func(t *testing.T) {
			seeds[i] = Seed(t)
			t.Run("subtest", func(t *testing.T) {
				if got := Seed(t); got != seeds[i] {
					t.Errorf("the subtest has the seed %d, want %d", got, seeds[i])
				}
			})
		})
	}
	if seeds[0] == seeds[1] {
		t.Errorf("two tests have the same seed, %d", seeds[0])
	}
}

func TestSeedComesFromEnvironmentIfSet(t *testing.T) {
	t.Setenv("FOREBAY_TEST_SEED", "42")
	if got := Seed(t); got != 42 {
		t.Errorf("got the seed %d, want 42", got)
	}
}
