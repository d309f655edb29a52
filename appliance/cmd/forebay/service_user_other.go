//go:build !linux

package main

import "errors"

func withFileAccessOf(int, []int, func()) error { return errors.ErrUnsupported }
