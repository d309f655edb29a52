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
	"regexp"
	"slices"
	"strconv"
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

type Files struct {
	Path    string   // the configuration file; without one, nothing can be reloaded
	Environ []string // as os.Environ gives it
	// Environment is the name of the environment whose overlay is used. If it is empty, Environ or
	// the files name the environment. A process stays in the environment in which it was started.
	// Otherwise it could get a test's channels but keep production's database, and send
	// production's messages through the test's channels.
	Environment string
	Edits       Edits // Load reads the files as they would be after these

	keptIn string // the file from which the edits come, if they restore something: see Restoring
}

// Path returns the configuration file to read: named (from --config), else FOREBAY_CONFIG, else
// DefaultPath.
func Path(named string, environ []string) string {
	return cmp.Or(named, Lookup(environ, "FOREBAY_CONFIG"), DefaultPath)
}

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

// Inputs returns the paths of all files that Load reads or would read if they existed, and of the
// secret files that c names.
func (f Files) Inputs(c Config) []string {
	names, _ := f.filesIn(f.Directory(), dropInName)
	names = append(names, f.Path, f.overlay(f.environment(c)))
	for _, l := range leaves(&c) {
		if l.namesFile() && l.value.String() != "" {
			names = append(names, l.value.String())
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

func (f Files) Directory() string { return filepath.Join(filepath.Dir(f.Path), "conf.d") }

var (
	dropInName = regexp.MustCompile(`^[^.].*\.yaml$`)
	// overlayName also matches .yml, which is not read but was probably meant as an overlay.
	overlayName = regexp.MustCompile(`^forebay\.[a-z0-9_-]{1,32}\.ya?ml$`)
)

func (f Files) environment(c Config) string {
	return cmp.Or(f.Environment, Lookup(f.Environ, VariableName("environment")), c.Environment)
}

func (f Files) overlay(environment string) string {
	return filepath.Join(filepath.Dir(f.Path), "forebay."+filepath.Base(environment)+".yaml")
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

func (c Config) Leaves() []Leaf { return leaves(&c) }

// YAML returns the whole configuration with its secrets redacted. A comment after each value that
// was set says where.
func (c Config) YAML(s Sources) string {
	var b strings.Builder
	var open []string // the sections of the last line
	for _, l := range leaves(&c) {
		parts := strings.Split(l.Key, ".")
		sections, key := parts[:len(parts)-1], parts[len(parts)-1]
		same := 0
		for same < len(open) && same < len(sections) && open[same] == sections[same] {
			same++
		}
		for i := same; i < len(sections); i++ {
			fmt.Fprintf(&b, "%s%s:\n", strings.Repeat("  ", i), sections[i])
		}
		open = sections
		value := l.Text()
		if l.value.Kind() == reflect.String {
			value = strconv.Quote(value) // Go's escapes are a subset of those of YAML's double quotes
		}
		fmt.Fprintf(&b, "%s%s: %s", strings.Repeat("  ", len(sections)), key, value)
		if from := s.Where(l.Key); from != "" {
			b.WriteString("  # " + from)
		}
		b.WriteByte('\n')
	}
	return b.String()
}

// Text returns the configuration as YAML that Parse reads, without secrets.
func (c Config) Text() string { return c.YAML(Sources{}) }

// Tree returns the configuration for JSON, with its secrets redacted. Durations and sizes are
// strings.
func (c Config) Tree() (tree map[string]any) {
	if err := yaml.Load([]byte(c.Text()), &tree); err != nil {
		panic("config: it can't read what it has written: " + err.Error())
	}
	return tree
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

// Lookup returns the value of a variable. If the variable is set more than once, the last value
// counts, as in a shell.
func Lookup(environ []string, name string) string {
	for _, entry := range slices.Backward(environ) {
		if value, ok := strings.CutPrefix(entry, name+"="); ok {
			return value
		}
	}
	return ""
}

func VariableName(key string) string {
	return "FOREBAY_" + strings.ToUpper(strings.ReplaceAll(key, ".", "_"))
}

var otherVariables = []string{"FOREBAY_CONFIG", "FOREBAY_KEY", "FOREBAY_URL"} // they have our prefix but belong to no key

// linkVariables are the names of the variables that Kubernetes sets in a pod for each service of
// its namespace. Those for a service called forebay-http begin with FOREBAY_HTTP_. Such a name, for
// example FOREBAY_CHANNELS_EMAIL_PORT, may also be that of a key's variable; then the value shows
// which of the two it is.
var (
	linkVariables = regexp.MustCompile(
		`^FOREBAY_(.*_)?(SERVICE_HOST|SERVICE_PORT(_.*)?|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?)$`)
	linkAddress = regexp.MustCompile(`^(tcp|udp|sctp)://`)
)

// environment applies the environment variables: each is a layer of its own. An empty variable
// counts as unset, because compose files pass on unset variables as empty ones.
func (l *loader) environment(environ []string) {
	set := map[string]string{}
	for _, entry := range environ {
		name, value, _ := strings.Cut(entry, "=")
		link := linkVariables.MatchString(name) || strings.HasSuffix(name, "_PORT") && linkAddress.MatchString(value)
		if strings.HasPrefix(name, "FOREBAY_") && !link && !slices.Contains(otherVariables, name) {
			set[name] = value
		}
	}
	for _, name := range slices.Sorted(maps.Keys(set)) { // the variable for all plans comes before those for their keys
		if set[name] != "" {
			l.variable(name, set[name])
		}
	}
}

const (
	tiersKey   = "rate_limiting.plans"
	sendersKey = "providers"
)

func (l *loader) variable(name, value string) {
	keys := map[string]string{VariableName(tiersKey): tiersKey, VariableName(sendersKey): sendersKey}
	inline := keys[name] != ""
	for _, leaf := range leaves(&l.cfg) {
		keys[VariableName(leaf.Key)] = leaf.Key
		if kind := leaf.value.Kind(); VariableName(leaf.Key) == name {
			inline = kind == reflect.Slice || kind == reflect.Map
		}
	}
	key, known := keys[name]
	if !known {
		l.unknownVariable(name, keys)
		return
	}
	at := func(*yaml.Node) string { return name }
	node := &yaml.Node{Kind: yaml.ScalarNode, Tag: "!!str", Value: value}
	if inline {
		var document yaml.Node
		if err := yaml.Load([]byte(value), &document); err != nil || len(document.Content) == 0 {
			l.problems.add(name, key, "cannot be read; write a list as [a, b] and a map as {name: value}")
			return
		}
		node = document.Content[0]
	}
	for _, part := range slices.Backward(strings.Split(key, ".")) {
		node = &yaml.Node{Kind: yaml.MappingNode, Content: []*yaml.Node{{Kind: yaml.ScalarNode, Value: part}, node}}
	}
	l.apply(node, at)
}

func (l *loader) unknownVariable(name string, keys map[string]string) {
	if near := nearest(name, slices.Collect(maps.Keys(keys))); near != "" && distance(name, near) <= 2 {
		l.problems.add(name, "", "unknown variable; did you mean %s?", near)
		return
	}
	for _, key := range keys {
		if section, _, nested := strings.Cut(key, "."); nested && strings.HasPrefix(name, VariableName(section)+"_") {
			l.problems.add(name, "", "unknown variable: %s has no such key", section)
			return
		}
	}
}
