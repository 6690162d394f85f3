package main

import (
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
)

// patience is for how long a check may run: one that takes longer hangs. Far beyond what a slow machine needs.
const patience = 180 * time.Second

type check struct {
	client, what string
	run          func() error
}

// runAll runs checks at once, since most of them wait, and prints a line for each, which run.sh counts. It reports
// whether all of them passed.
func runAll(checks []check) bool {
	var lines sync.Mutex
	var all sync.WaitGroup
	passed := len(checks) > 0
	for _, each := range checks {
		all.Go(func() {
			done := make(chan error, 1)
			go func() { done <- each.run() }()
			var why error
			select {
			case why = <-done:
			case <-time.After(patience):
				why = fmt.Errorf("no end after %v", patience)
			}
			lines.Lock()
			defer lines.Unlock()
			if why == nil {
				fmt.Printf("ok      %s: %s\n", each.client, each.what)
				return
			}
			passed = false
			fmt.Printf("FAILED  %s: %s: %.500s\n", each.client, each.what, strings.Join(strings.Fields(why.Error()), " "))
		})
	}
	all.Wait()
	return passed
}

// waitFor asks until the answer is yes or an error. The check's patience ends it.
func waitFor(question func() (bool, error)) error {
	for {
		if yes, why := question(); yes || why != nil {
			return why
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func main() {
	if len(os.Args) == 6 && os.Args[1] == "member" {
		runMortalMember(os.Args[2], os.Args[3], os.Args[4], os.Args[5])
		return
	}
	if len(os.Args) == 2 && os.Args[1] == "security" {
		runSecurityCases()
		return
	}
	lineClients := map[string]func(string, string) error{"transact": transactLines, "produce": produceLines}
	if len(os.Args) == 4 && lineClients[os.Args[1]] != nil {
		if why := lineClients[os.Args[1]](os.Args[2], os.Args[3]); why != nil {
			fmt.Printf("%q\n", why)
			os.Exit(1)
		}
		return
	}
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: live-clients HOST:PORT")
		os.Exit(2)
	}
	on, err := connect(os.Args[1])
	if err != nil {
		fmt.Printf("FAILED  go: connect: %v\n", err)
		os.Exit(1)
	}
	if !runAll(slices.Concat(recordChecks(on), groupChecks(on), shareChecks(on))) {
		os.Exit(1)
	}
}
