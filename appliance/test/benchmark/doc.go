// Package benchmark measures real Forebay processes under load, each beside a baseline from the
// same run. `make bench` and `make compare` run it. The package's few tests share their scenarios
// with a benchmark.
package benchmark
