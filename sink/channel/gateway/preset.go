package gateway

import (
	"embed"
	"strings"
)

//go:embed presets/*.yaml
var presetFiles embed.FS

// PresetNames returns the valid values of Settings.Preset, in alphabetical order.
func PresetNames() (names []string) {
	files, _ := presetFiles.ReadDir("presets") // the directory is embedded, so it is readable
	for _, file := range files {
		names = append(names, strings.TrimSuffix(file.Name(), ".yaml"))
	}
	return names
}

// Preset returns the built-in settings for a vendor's API, as a YAML mapping with the same keys as
// a provider in the configuration file. ok is false if no preset has the given name.
func Preset(name string) (yaml []byte, ok bool) {
	yaml, err := presetFiles.ReadFile("presets/" + name + ".yaml")
	return yaml, err == nil
}
