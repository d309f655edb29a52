package reload

import (
	"errors"
	"fmt"
	"slices"

	"forebay/appliance/config"
)

// Beginning is what an appliance starts with.
type Beginning struct {
	Config  config.Config
	Sources config.Sources
	Refused error           // why the files do not count, but what was last in force; nil if they do
	Missing config.Problems // why the appliance starts without some parts
}

// Begin decides with what an appliance starts. The argument load reads the files, and check returns
// what is wrong with their configuration.
//
// A start fails only if going on would lose messages or open a door to others:
//
//   - A part that the appliance can do without is left out. These are all that need a file, such as
//     a token or a certificate, except where the key has the tag vital (see config.Config). The
//     part comes back once its file is right.
//   - If the files have any other mistake, the configuration that was last in force stays in force,
//     as it would have without the restart. It must not be another appliance's, so the files must
//     still say which appliance this is.
//   - What is left ends the start: a first configuration with mistakes, a vital file, and whatever
//     is wrong with the log, the store, the accounts or the data directory, which their own
//     packages refuse.
func Begin(load func() (config.Config, config.Sources, error),
	check func(config.Config, config.Sources) error) (Beginning, error) {
	c, sources, found := load()
	missing, err := without(c, sources, found, check)
	if err == nil {
		return Beginning{Config: c, Sources: sources, Missing: missing}, nil
	}
	err = config.Join(err, missing) // who corrects the one wants to know of the other
	if len(sources.Files) == 0 {    // nobody knows whose data directory it is
		return Beginning{}, err
	}
	last, lastSources, unknown := lastInForce(c)
	if unknown != nil || !sources.Identified(c, last) {
		return Beginning{}, err
	}
	missing, vital := without(last, lastSources, last.ReadSecrets(lastSources), check)
	if vital != nil {
		return Beginning{}, err
	}
	return Beginning{Config: last, Sources: lastSources, Refused: err, Missing: missing}, nil
}

// without separates what is wrong with a configuration: parts that are missing, and all else. The
// argument found is what is known already.
func without(c config.Config, s config.Sources, found error,
	check func(config.Config, config.Sources) error) (missing config.Problems, err error) {
	isMissing := func(p config.Problem) bool { return p.Missing }
	if missing, err = config.Split(found, isMissing); err != nil {
		return missing, err
	}
	return config.Split(config.Join(found, check(c, s)), isMissing)
}

var errNoVersion = errors.New("no configuration was in force yet")

// lastInForce returns the configuration that was last in force in the data directory of c. It takes
// the secrets that the history lacks from c.
func lastInForce(c config.Config) (config.Config, config.Sources, error) {
	history, err := Stored(c.DataDir)
	if err != nil {
		return c, config.Sources{}, err
	}
	last := lastApplied(history)
	if last.Version == 0 {
		return c, config.Sources{}, errNoVersion
	}
	return config.Parse(last.YAML, fmt.Sprintf("version %d", last.Version), c)
}

// refuse returns which parts are still missing with a configuration, and why it can't be put in
// force. A part that is not missing yet must not become so.
func (r *Reloads) refuse(c config.Config, s config.Sources, found error) (config.Problems, error) {
	missing, err := without(c, s, found, r.cfg.Check)
	lost, _ := config.Split(missing, func(p config.Problem) bool { return !r.lacks(p.Key) })
	if len(lost) > 0 {
		err = config.Join(err, lost)
	}
	return missing, err
}

// lacks reports whether the part that needs a key is missing since the start.
func (r *Reloads) lacks(key string) bool { return about(r.state.Load().missing, key) }

func about(problems config.Problems, key string) bool {
	return slices.ContainsFunc(problems, func(p config.Problem) bool { return p.Key == key })
}

// found notes what is still missing after a reload.
func (r *Reloads) found(missing config.Problems) {
	s := *r.state.Load()
	for _, p := range s.missing {
		if !about(missing, p.Key) {
			r.cfg.Logger.Info("configuration: a part is no longer missing", "key", p.Key)
		}
	}
	s.missing = missing
	r.adopt(s)
}

// report logs what was wrong at the start.
func (c *Config) report() {
	if c.Refused != nil {
		c.Logger.Error("configuration: the files have mistakes, and what was last in force stays so",
			"problems", c.Refused)
	}
	for _, p := range c.Missing {
		c.Logger.Error("configuration: the appliance starts without a part",
			"key", p.Key, "where", p.Where, "problem", p.Message)
	}
}
