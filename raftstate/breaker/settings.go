package breaker

import (
	"time"

	"github.com/go-json-experiment/json"
)

// Settings are the same for the gates of all services in a group. The tags are for package config.
//
// A gate closes after Threshold failures in a row. A call that takes longer than Timeout has
// failed. The first try comes after Recovery. While a new critical message is waiting, the cluster
// also probes the service once in each CriticalProbeInterval; 0 turns these early probes off.
type Settings struct {
	FailureThreshold int           `yaml:"failure_threshold" default:"5" range:"1 1000" change:"cluster"`
	Timeout          time.Duration `yaml:"timeout" default:"30s" range:"100ms 10m" change:"cluster"`
	RecoveryTime     time.Duration `yaml:"recovery_time" default:"60s" range:"100ms 24h" change:"cluster"`

	CriticalProbeInterval time.Duration `yaml:"critical_probe_interval" default:"5s" range:"0s 24h" change:"cluster"`
}

func DefaultSettings() Settings {
	return Settings{
		FailureThreshold:      5,
		Timeout:               30 * time.Second,
		RecoveryTime:          time.Minute,
		CriticalProbeInterval: 5 * time.Second,
	}
}

// MarshalJSON writes four numbers. Times are in nanoseconds.
func (s Settings) MarshalJSON() ([]byte, error) {
	return json.Marshal([4]int64{
		int64(s.FailureThreshold), int64(s.Timeout), int64(s.RecoveryTime), int64(s.CriticalProbeInterval),
	})
}

func (s *Settings) UnmarshalJSON(data []byte) error {
	var values [4]int64
	err := json.Unmarshal(data, &values)
	*s = Settings{int(values[0]), time.Duration(values[1]), time.Duration(values[2]), time.Duration(values[3])}
	return err
}
