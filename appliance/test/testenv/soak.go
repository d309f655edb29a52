//go:build soak

package testenv

const soakBuild = true
