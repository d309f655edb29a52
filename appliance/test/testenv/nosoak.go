//go:build !soak

package testenv

const soakBuild = false
