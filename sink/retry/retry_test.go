package retry_test

import (
	"math"
	"testing"
	"time"

	"pgregory.net/rapid"

	"forebay/appliance/test/testenv"
	"forebay/sink/retry"
)

// TestProperty10_RetryDelaysGrowExponentiallyWithJitterAndCap checks three properties:
//
//   - The ceiling (the upper bound of a delay) starts at Base and doubles with each retry, up to
//     Max.
//   - Each delay lies between half of the ceiling and the ceiling.
//   - As the random input grows, the delay moves monotonically through that whole range.
func TestProperty10_RetryDelaysGrowExponentiallyWithJitterAndCap(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		b := retry.Backoff{Base: time.Duration(rapid.Int64Range(1, math.MaxInt64).Draw(t, "base"))}
		b.Max = time.Duration(rapid.Int64Range(int64(b.Base), math.MaxInt64).Draw(t, "max"))
		attempt := rapid.IntRange(1, math.MaxInt32).Draw(t, "attempt")
		if rapid.Bool().Draw(t, "early") {
			attempt = rapid.IntRange(1, 70).Draw(t, "attempt")
		}

		want := float64(b.Base) * math.Pow(2, float64(attempt-1))
		if want > float64(b.Max) {
			want = float64(b.Max)
		}
		ceiling := b.MaxDelay(attempt)
		if got := float64(ceiling); math.Abs(got-want) > want*1e-9 {
			t.Fatalf("ceiling of retry %d of %+v = %v, want %v", attempt, b, ceiling, time.Duration(want))
		}
		if next := b.MaxDelay(attempt + 1); next < ceiling || next > b.Max {
			t.Fatalf("ceiling went from %v to %v, want no decrease and at most %v", ceiling, next, b.Max)
		}
		minDelay := ceiling - ceiling/2
		r1, r2 := rapid.Uint64().Draw(t, "random"), rapid.Uint64().Draw(t, "random")
		d1, d2 := b.Delay(attempt, min(r1, r2)), b.Delay(attempt, max(r1, r2))
		if d1 < minDelay || d1 > d2 || d2 > ceiling {
			t.Fatalf("delays %v and %v, want them in order and within [%v, %v]", d1, d2, minDelay, ceiling)
		}
		if lo, hi := b.Delay(attempt, 0), b.Delay(attempt, math.MaxUint64); lo != minDelay || hi != ceiling {
			t.Fatalf("minimum and maximum delay are %v and %v, want %v and %v", lo, hi, minDelay, ceiling)
		}
	})
}

// TestProperty10_JitterIsUniform divides the range of possible delays into ten equal parts, and
// checks that about a tenth of the generated delays fall into each part. Uniform jitter makes
// callers that failed at the same time retry at different times.
func TestProperty10_JitterIsUniform(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		b := retry.Backoff{Base: time.Millisecond, Max: time.Minute}
		attempt := rapid.IntRange(1, 40).Draw(t, "attempt")
		maxDelay := b.MaxDelay(attempt)
		var deciles [10]int
		const draws = 1000
		for i := range uint64(draws) { // pass evenly spaced values to Delay instead of random numbers
			d := b.Delay(attempt, i*(math.MaxUint64/draws)) - (maxDelay - maxDelay/2)
			deciles[min(int(10*d/(maxDelay/2+1)), 9)]++
		}
		for i, n := range deciles {
			if n < 99 || n > 101 {
				t.Fatalf("got %d of %d delays in decile %d, want 100", n, draws, i)
			}
		}
	})
}

// TestProperty10_RetriesComeSoonAfterAnOutage checks the default retry schedule. The first retry
// after an outage must meet two deadlines:
//   - Counted from the start of the outage, three times the outage's duration plus the base delay.
//   - Counted from the end of the outage, four hours.
//
// A day-long outage must use up only a few of a message's attempts.
func TestProperty10_RetriesComeSoonAfterAnOutage(t *testing.T) {
	testenv.CheckProperty(t, func(t *rapid.T) {
		b := retry.Backoff{Base: time.Second, Max: 4 * time.Hour}
		outageDuration := time.Duration(rapid.Int64Range(0, int64(72*time.Hour)).Draw(t, "outage"))
		if rapid.Bool().Draw(t, "short") {
			outageDuration %= 10 * time.Minute
		}
		random := rapid.Uint64()
		var retryAt time.Duration
		attempt := 1
		for ; retryAt <= outageDuration; attempt++ { // the first attempt is at time 0
			retryAt += b.Delay(attempt, random.Draw(t, "random"))
		}
		if latestRetryAt := min(3*outageDuration+b.Base, outageDuration+b.Max); retryAt > latestRetryAt {
			t.Fatalf("after an outage of %v the next retry is at %v, want %v at the latest",
				outageDuration, retryAt, latestRetryAt)
		}
		if maxAttempts := 16 + int(outageDuration/(2*time.Hour)); attempt > maxAttempts {
			t.Fatalf("%d attempts in %v, want at most %d", attempt, retryAt, maxAttempts)
		}
	})
}

func TestJitterRepeatsOnlyWithTheSameSeed(t *testing.T) {
	for _, c := range []struct {
		a, b     uint64
		wantSame bool
	}{{1, 1, true}, {1, 2, false}, {0, 0, false}} {
		if same := retry.NewJitter(c.a).Uint64() == retry.NewJitter(c.b).Uint64(); same != c.wantSame {
			t.Errorf("seeds %d and %d give the same number: %t, want %t", c.a, c.b, same, c.wantSame)
		}
	}
}
