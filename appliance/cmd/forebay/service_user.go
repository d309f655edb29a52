package main

import (
	"fmt"
	"os"
	"os/user"
	"slices"
	"strconv"
	"syscall"

	"forebay/appliance/config"
)

// checkServiceCanRead returns config.Problems for the files that the service's user cannot read.
// path is the main configuration file. The check is made only for root, who can read every file.
// unknowns says why the check was not possible.
func (s systemdService) checkServiceCanRead(
	path string, c config.Config, sources config.ValueSources,
) (unknowns []string, err error) {
	u := s.findUser(c.DataDir)
	if os.Geteuid() != 0 || u == nil || u.Uid == "0" {
		return nil, nil
	}
	uid, _ := strconv.Atoi(u.Uid) // a decimal number on POSIX systems
	check := func() { err = config.Files{Path: path}.CheckPermissions(c, sources, u.Username) }
	if switchErr := withFileAccessOf(uid, s.groupIDs(u), check); switchErr != nil {
		return []string{fmt.Sprintf("file permissions of user %s: %v", u.Username, switchErr)}, nil
	}
	return nil, err
}

// findUser returns the unit's user, or else the owner of the data directory, or else nil.
func (s systemdService) findUser(dataDir string) *user.User {
	if u, err := user.Lookup(s.user); err == nil {
		return u
	}
	info, err := os.Stat(dataDir)
	if err != nil {
		return nil
	}
	stat := info.Sys().(*syscall.Stat_t)
	uid := fmt.Sprint(stat.Uid)
	if u, err := user.LookupId(uid); err == nil {
		return u
	}
	return &user.User{Username: uid, Uid: uid, Gid: fmt.Sprint(stat.Gid)}
}

// groupIDs returns u's primary group, u's other groups, and the groups that the unit adds.
func (s systemdService) groupIDs(u *user.User) (ids []int) {
	memberships, _ := u.GroupIds() // a container may have no group database
	for _, nameOrID := range slices.Concat([]string{u.Gid}, memberships, s.groups) {
		if group, err := user.LookupGroup(nameOrID); err == nil {
			nameOrID = group.Gid
		}
		if id, err := strconv.Atoi(nameOrID); err == nil {
			ids = append(ids, id)
		}
	}
	return ids
}
