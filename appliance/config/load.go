package config

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"forebay/wal/message"
)

type Sources struct {
	Files     []string          // the files that were read, in order
	Empty     []string          // those of them that have no content at all
	Texts     map[string]string // what they said, by their names (see Edits). They may contain secrets
	where     map[string]string
	noOverlay string   // the path of the environment's overlay, if that file does not exist
	unclear   []string // the top-level keys that are not known or could not be read; "" if nobody can say which
}

// Where returns what has set a key: file:line, or an environment variable. For a key with its
// default, it returns "".
func (s Sources) Where(key string) string { return s.where[key] }

// Load builds a configuration from the file at path, the files beside it, and environ (in the form
// of os.Environ), and validates it. It does not read the secrets: see ReadSecrets. After an error
// it also returns what could be read: an appliance goes on while its file is broken, and commands
// must still find its admin socket.
func Load(path string, environ []string) (Config, Sources, error) {
	return load(defaults(), Files{Path: path, Environ: environ}, AvailableMemory())
}

// LoadDev is Load for `forebay serve --dev`: without a file, and with the data under dir.
func LoadDev(dir string, environ []string) (Config, Sources, error) {
	return load(devDefaults(dir), Files{Environ: environ}, AvailableMemory())
}

func (f Files) Load() (Config, Sources, error) {
	c, sources, err := load(defaults(), f, AvailableMemory())
	return c, sources, Join(err, c.ReadSecrets(sources))
}

type loader struct {
	Files
	cfg      Config
	sources  Sources
	problems Problems
}

func newLoader(base Config, f Files) *loader {
	return &loader{Files: f, cfg: base, sources: Sources{Texts: map[string]string{}, where: map[string]string{}}}
}

func load(base Config, f Files, available message.Size) (Config, Sources, error) {
	l := newLoader(base, f)
	var unread error
	if l.Path != "" {
		if unread = l.file(l.Path); unread == nil {
			unread = l.beside()
		}
	}
	if unread != nil {
		l.sources.unclear = append(l.sources.unclear, "")
	}
	l.environment(l.Environ)
	for _, p := range l.problems {
		if !strings.Contains(p.Key, ".") && p.Key != "" {
			l.sources.unclear = append(l.sources.unclear, p.Key)
		}
	}
	c, sources, err := l.finish(available)
	return c, sources, cmp.Or(unread, err)
}

func (l *loader) finish(available message.Size) (Config, Sources, error) {
	l.follow()
	l.cfg = l.cfg.derived(available)
	var found Problems
	if d := l.cfg.Database; d.URL != "" && d.URLFile != "" { // this is checked now, as URL gets the file's content later
		found.add("", databaseFile, "is set, and so is database.url; keep one of them")
	}
	var invalid Problems
	errors.As(l.cfg.Validate(), &invalid)
	l.cfg.RateLimiting.RateLimiting = l.cfg.RateLimiting.Normal() // as the group will have it
	return l.cfg, l.sources, Join(l.problems.err(), append(found, invalid...).locate(l.sources).err())
}

// follow lowers a minimum that has its default to the maximum, if the maximum is smaller.
func (l *loader) follow() {
	if d := &l.cfg.Database; l.sources.where["database.min_pool_size"] == "" {
		d.MinPoolSize = min(d.MinPoolSize, d.MaxPoolSize)
	}
	if d := &l.cfg.Delivery; l.sources.where["delivery.base_delay"] == "" {
		d.BaseDelay = min(d.BaseDelay, d.MaxDelay)
	}
}

func (l *loader) file(name string) error {
	content, err := l.read(name)
	if err != nil {
		return fmt.Errorf("read configuration: %w", err)
	}
	l.sources.Files = append(l.sources.Files, name)
	l.sources.Texts[l.Name(name)] = string(content)
	if len(content) == 0 {
		l.sources.Empty = append(l.sources.Empty, name)
	}
	l.document(name, content)
	return nil
}

// document applies one YAML document to the configuration. A file that has only comments changes
// nothing.
func (l *loader) document(name string, content []byte) {
	var root, second yaml.Node
	documents, err := yaml.NewLoader(bytes.NewReader(content))
	if err == nil {
		err = documents.Load(&root)
	}
	if err == nil {
		if err = documents.Load(&second); err == nil {
			l.problems.add(fmt.Sprintf("%s:%d", name, second.Line), "",
				"contains a second YAML document; keep one and remove the ---")
		}
	}
	if err != nil && !errors.Is(err, io.EOF) {
		l.syntax(name, err)
		l.salvage(name, content)
	}
	if len(root.Content) > 0 {
		l.apply(root.Content[0], func(n *yaml.Node) string { return fmt.Sprintf("%s:%d", name, n.Line) })
	}
}

// apply decodes one layer of the configuration. The function at returns the place where a node of
// the layer stands.
func (l *loader) apply(n *yaml.Node, at func(*yaml.Node) string) {
	d := decoder{at: at, problems: &l.problems, where: map[string]string{}}
	d.value(n, reflect.ValueOf(&l.cfg).Elem(), "", false)
	maps.Copy(l.sources.where, d.where)
}

func (l *loader) syntax(name string, err error) {
	line, text := 1, err.Error()
	if first, ok := errors.AsType[*yaml.LoadError](err); ok {
		line, text = max(first.Mark.Line, 1), first.Message
	}
	l.problems.add(fmt.Sprintf("%s:%d", name, line), "", "invalid YAML: %s; check indentation and quotes", text)
}

// beside applies the drop-ins, and the overlay of the environment, if there is one.
//
// If an overlay is missing, the environment's name may be misspelt, and a test machine could start
// with the production database. So a missing overlay is a problem if the directory has other
// overlays. Otherwise it is only a warning (see Warnings), because the name may be just a label.
// The default environment needs no overlay: its settings are those of the file.
func (l *loader) beside() error {
	names, err := l.filesIn(l.Directory(), dropInName)
	if err != nil {
		return err
	}
	for _, name := range names {
		if err := l.file(name); err != nil {
			return err
		}
	}
	environment := l.Files.environment(l.cfg)
	if !environmentName(environment) {
		return nil // Validate reports it; it must not be used in a path
	}
	missing := l.overlay(environment)
	err = l.file(missing)
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if environment == defaults().Environment {
		return nil
	}
	l.sources.noOverlay = missing
	others, err := l.filesIn(filepath.Dir(l.Path), overlayName)
	others = slices.DeleteFunc(others, func(name string) bool { return name == filepath.Clean(l.Path) })
	if len(others) > 0 {
		where := l.sources.where["environment"]
		if Lookup(l.Environ, VariableName("environment")) != "" {
			where = VariableName("environment")
		}
		l.problems.add(where, "environment", "%q has no overlay %s, but these exist: %s; write the name of one of them, "+
			"or create a file of that name with only a comment in it",
			environment, missing, strings.Join(others, ", "))
	}
	return err
}

// Parse reads the output of Text, on top of the defaults, and validates it. Secrets that the text
// lacks are taken from running. These are the URLs for alerts and of the proxy, and the URL of the
// database if no file is named for it.
func Parse(text, name string, running Config) (Config, Sources, error) {
	l := newLoader(defaults(), Files{})
	clear(l.cfg.RateLimiting.Tiers) // so that there are only the tiers of the text
	l.document(name, []byte(text))
	l.cfg.Alerts.WebhookURL = l.cfg.Alerts.WebhookURL.ResolvePlaceholder(running.Alerts.WebhookURL)
	l.cfg.Channels.ProxyURL = l.cfg.Channels.ProxyURL.ResolvePlaceholder(running.Channels.ProxyURL)
	for name, s := range l.cfg.Senders {
		if other := running.Senders[name]; other != nil {
			s.HTTP = s.HTTP.Recall(&other.HTTP)
		}
	}
	l.cfg.Database.URL = "" // ReadSecrets sets it
	if l.cfg.Database.URLFile == "" {
		l.cfg.Database.URL = running.Database.URL
	}
	return l.finish(AvailableMemory())
}
