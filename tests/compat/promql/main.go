// Checks the expressions in packaging/alerts.yml and packaging/grafana.json with Prometheus's parser.
package main

import (
	"encoding/json"
	"fmt"
	"os"
	"strings"

	"github.com/prometheus/prometheus/promql/parser"
	"gopkg.in/yaml.v3"
)

type expression struct {
	Name string `yaml:"alert"`
	Text string `yaml:"expr" json:"expr"`
}

func read(path string, into any, parse func([]byte, any) error) {
	text, err := os.ReadFile(path)
	if err == nil {
		err = parse(text, into)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, path+":", err)
		os.Exit(1)
	}
}

func main() {
	var alerts struct {
		Groups []struct{ Rules []expression }
	}
	var dashboard struct {
		Panels []struct {
			Title   string
			Targets []expression
		}
	}
	read("../../../packaging/alerts.yml", &alerts, yaml.Unmarshal)
	read("../../../packaging/grafana.json", &dashboard, json.Unmarshal)
	var all []expression
	for _, group := range alerts.Groups {
		all = append(all, group.Rules...)
	}
	for _, panel := range dashboard.Panels {
		for _, target := range panel.Targets {
			all = append(all, expression{panel.Title, target.Text})
		}
	}
	wrong := 0
	for _, it := range all {
		// Grafana replaces its variables before Prometheus sees them.
		text := strings.NewReplacer("$__rate_interval", "1m", "$instance", ".*").Replace(it.Text)
		if _, err := parser.NewParser(parser.Options{}).ParseExpr(text); err != nil {
			fmt.Fprintf(os.Stderr, "%s: %v\n", it.Name, err)
			wrong++
		}
	}
	fmt.Printf("%d expressions, %d wrong\n", len(all), wrong)
	if wrong > 0 || len(all) == 0 {
		os.Exit(1)
	}
}
