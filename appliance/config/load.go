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
	Files          []string          // the files that were read, in order
	EmptyFiles     []string          // those of them that have no content at all
	Contents       map[string]string // what they said, by their names (see Edits). They may contain secrets
	keyLocations   map[string]string
	missingOverlay string   // the path of the environment's overlay, if that file does not exist
	unreadableKeys []string // the top-level keys that are not known or could not be read; "" if nobody can say which
}

// Location returns what has set a key: file:line, or an environment variable. For a key with its
// default, it returns "".
func (s Sources) Location(key string) string { return s.keyLocations[key] }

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
	return c, sources, JoinProblems(err, c.ReadSecrets(sources))
}

type loader struct {
	Files
	cfg      Config
	sources  Sources
	problems Problems
}

func newLoader(base Config, f Files) *loader {
	return &loader{Files: f, cfg: base, sources: Sources{Contents: map[string]string{}, keyLocations: map[string]string{}}}
}

func load(base Config, f Files, availableMemory message.Size) (Config, Sources, error) {
	l := newLoader(base, f)
	var readErr error
	if l.Path != "" {
		if readErr = l.loadFile(l.Path); readErr == nil {
			readErr = l.loadDropInsAndOverlay()
		}
	}
	if readErr != nil {
		l.sources.unreadableKeys = append(l.sources.unreadableKeys, "")
	}
	l.applyEnvVars(l.Environ)
	for _, p := range l.problems {
		if !strings.Contains(p.Key, ".") && p.Key != "" {
			l.sources.unreadableKeys = append(l.sources.unreadableKeys, p.Key)
		}
	}
	c, sources, err := l.finish(availableMemory)
	return c, sources, cmp.Or(readErr, err)
}

func (l *loader) finish(availableMemory message.Size) (Config, Sources, error) {
	l.clampDefaultMinimums()
	l.cfg = l.cfg.resolveAuto(availableMemory)
	var problems Problems
	if d := l.cfg.Database; d.URL != "" && d.URLFile != "" { // this is checked now, as URL gets the file's content later
		problems.add("", databaseURLFileKey, "is set, and so is database.url; keep one of them")
	}
	var invalid Problems
	errors.As(l.cfg.Validate(), &invalid)
	l.cfg.RateLimiting.RateLimiting = l.cfg.RateLimiting.Normalized() // as the group will have it
	return l.cfg, l.sources, JoinProblems(l.problems.asError(), append(problems, invalid...).withLocations(l.sources).asError())
}

// clampDefaultMinimums lowers a minimum that has its default to the maximum, if the maximum is smaller.
func (l *loader) clampDefaultMinimums() {
	if d := &l.cfg.Database; l.sources.keyLocations["database.min_pool_size"] == "" {
		d.MinPoolSize = min(d.MinPoolSize, d.MaxPoolSize)
	}
	if d := &l.cfg.Delivery; l.sources.keyLocations["delivery.base_delay"] == "" {
		d.BaseDelay = min(d.BaseDelay, d.MaxDelay)
	}
}

func (l *loader) loadFile(name string) error {
	content, err := l.readFile(name)
	if err != nil {
		return fmt.Errorf("read configuration: %w", err)
	}
	l.sources.Files = append(l.sources.Files, name)
	l.sources.Contents[l.RelativeName(name)] = string(content)
	if len(content) == 0 {
		l.sources.EmptyFiles = append(l.sources.EmptyFiles, name)
	}
	l.loadDocument(name, content)
	return nil
}

// loadDocument applies one YAML document to the configuration. A file that has only comments changes
// nothing.
func (l *loader) loadDocument(name string, content []byte) {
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
		l.reportSyntaxError(name, err)
		l.salvage(name, content)
	}
	if len(root.Content) > 0 {
		l.applyLayer(root.Content[0], func(n *yaml.Node) string { return fmt.Sprintf("%s:%d", name, n.Line) })
	}
}

// applyLayer decodes one layer of the configuration. The function at returns the place where a node of
// the layer stands.
func (l *loader) applyLayer(n *yaml.Node, location func(*yaml.Node) string) {
	d := decoder{location: location, problems: &l.problems, keyLocations: map[string]string{}}
	d.decodeValue(n, reflect.ValueOf(&l.cfg).Elem(), "", false)
	maps.Copy(l.sources.keyLocations, d.keyLocations)
}

func (l *loader) reportSyntaxError(name string, err error) {
	line, text := 1, err.Error()
	if loadErr, ok := errors.AsType[*yaml.LoadError](err); ok {
		line, text = max(loadErr.Mark.Line, 1), loadErr.Message
	}
	l.problems.add(fmt.Sprintf("%s:%d", name, line), "", "invalid YAML: %s; check indentation and quotes", text)
}

// loadDropInsAndOverlay applies the drop-ins, and the overlay of the environment, if there is one.
//
// If an overlay is missing, the environment's name may be misspelt, and a test machine could start
// with the production database. So a missing overlay is a problem if the directory has other
// overlays. Otherwise it is only a warning (see Warnings), because the name may be just a label.
// The default environment needs no overlay: its settings are those of the file.
func (l *loader) loadDropInsAndOverlay() error {
	names, err := l.listFiles(l.DropInDir(), dropInNamePattern)
	if err != nil {
		return err
	}
	for _, name := range names {
		if err := l.loadFile(name); err != nil {
			return err
		}
	}
	environment := l.Files.environmentName(l.cfg)
	if !isValidEnvironmentName(environment) {
		return nil // Validate reports it; it must not be used in a path
	}
	overlayPath := l.overlayPath(environment)
	err = l.loadFile(overlayPath)
	if !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if environment == defaults().Environment {
		return nil
	}
	l.sources.missingOverlay = overlayPath
	otherOverlays, err := l.listFiles(filepath.Dir(l.Path), overlayNamePattern)
	otherOverlays = slices.DeleteFunc(otherOverlays, func(name string) bool { return name == filepath.Clean(l.Path) })
	if len(otherOverlays) > 0 {
		location := l.sources.keyLocations["environment"]
		if LookupEnv(l.Environ, EnvVarName("environment")) != "" {
			location = EnvVarName("environment")
		}
		l.problems.add(location, "environment", "%q has no overlay %s, but these exist: %s; write the name of one of them, "+
			"or create a file of that name with only a comment in it",
			environment, overlayPath, strings.Join(otherOverlays, ", "))
	}
	return err
}

// Parse reads the output of Text, on top of the defaults, and validates it. Secrets that the text
// lacks are taken from running. These are the URLs for alerts and of the proxy, and the URL of the
// database if no file is named for it.
func Parse(text, name string, running Config) (Config, Sources, error) {
	l := newLoader(defaults(), Files{})
	clear(l.cfg.RateLimiting.Plans) // so that there are only the tiers of the text
	l.loadDocument(name, []byte(text))
	l.cfg.Alerts.WebhookURL = l.cfg.Alerts.WebhookURL.ResolvePlaceholder(running.Alerts.WebhookURL)
	l.cfg.Channels.ProxyURL = l.cfg.Channels.ProxyURL.ResolvePlaceholder(running.Channels.ProxyURL)
	for name, p := range l.cfg.Providers {
		if runningProvider := running.Providers[name]; runningProvider != nil {
			p.HTTP = p.HTTP.RestoreRedacted(&runningProvider.HTTP)
		}
	}
	l.cfg.Database.URL = "" // ReadSecrets sets it
	if l.cfg.Database.URLFile == "" {
		l.cfg.Database.URL = running.Database.URL
	}
	return l.finish(AvailableMemory())
}
