package web

import (
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"forebay/raftstate/endpoint"
)

// PortalSettings make the page for customers the platform's own.
type PortalSettings struct {
	Name           string      `yaml:"name" change:"live"`
	Color          string      `yaml:"color" change:"live"`
	LogoFile       string      `yaml:"logo_file" change:"live"`
	FrameAncestors []string    `yaml:"frame_ancestors" change:"live"`
	EventTypes     []EventType `yaml:"event_types" change:"live"`
}

// EventType is a type of events that customers can choose.
type EventType struct {
	Name        string `yaml:"name"`
	Description string `yaml:"description"`
	Example     string `yaml:"example" form:"json"`
}

var (
	colorPattern = regexp.MustCompile(`^(#[0-9a-fA-F]{6})?$`)
	// These go into a header, where a space or a semicolon would begin another rule.
	frameAncestorPattern = regexp.MustCompile(`^(https?://)?(\*\.)?[a-z0-9-]+(\.[a-z0-9-]+)*(:(\d+|\*))?$`)

	logoContentTypes = map[string]string{".svg": "image/svg+xml", ".png": "image/png",
		".jpg": "image/jpeg", ".jpeg": "image/jpeg", ".webp": "image/webp"}
)

const maxLogoBytes = 256 << 10 // bytes

// Validate calls require for each rule, with the key that it is about and what to do if it is broken.
func (s *PortalSettings) Validate(require func(ok bool, key, format string, args ...any)) {
	require(colorPattern.MatchString(s.Color), "portal.color",
		`%.40q is not a colour; write it in quotes, for example "#635bff"`, s.Color)
	require(s.LogoFile == "" || s.logoContentType() != "", "portal.logo_file",
		"is not a picture; name a file that ends in .svg, .png, .jpg or .webp")
	for _, site := range s.FrameAncestors {
		require(frameAncestorPattern.MatchString(site), "portal.frame_ancestors",
			"%.40q is not a site; write it without a path, such as https://app.example.org", site)
	}
	seen := map[string]bool{}
	for _, t := range s.EventTypes {
		require(endpoint.ValidEventType(t.Name), "portal.event_types",
			"%.40q %s", t.Name, endpoint.EventTypeRule)
		require(!seen[t.Name], "portal.event_types", "%.40q is there twice; keep one", t.Name)
		seen[t.Name] = true
	}
}

func (s *PortalSettings) logoContentType() string {
	return logoContentTypes[strings.ToLower(filepath.Ext(s.LogoFile))]
}

// ReadLogo returns the logo, or nil if there is none.
func (s *PortalSettings) ReadLogo() ([]byte, error) {
	if s.LogoFile == "" {
		return nil, nil
	}
	f, err := os.Open(s.LogoFile)
	if err != nil {
		return nil, fmt.Errorf("%w; until it can be read, the page has no logo", err)
	}
	defer f.Close()
	logo, err := io.ReadAll(io.LimitReader(f, maxLogoBytes+1))
	if len(logo) > maxLogoBytes {
		return nil, errors.New("the picture is too large; use one of at most 256KiB")
	}
	return logo, err
}
