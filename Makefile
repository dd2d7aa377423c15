# LUC OS. `make demo` shows it at work on real VMs, `make test` checks it; both set the machine up first.
SHELL := /bin/bash
BIN := .venv/bin
# On Debian 13, /tmp is memory, and the tests write gigabytes.
export TMPDIR ?= /var/tmp
# Container images set this. Each of the tests' many processes would then compile the sources again.
unexport PYTHONDONTWRITEBYTECODE

# A target without prerequisites runs without .venv.
SCRIPT = exec $(if $^,$(BIN)/python,python3)
builds = $(shell sed -n '/^\[$1\]$$/,/^\[/s/^builds = "\(.*\)"/\1/p' tests/suites.toml)
ALIASES := $(shell sed -n 's/^\[\([a-z0-9-]*\)\]$$/test-\1/p' tests/suites.toml) \
	campaign campaign-servers explore fuzz histories-servers

.PHONY: help setup image demo deb repository check test suites release-check release-status release-record lint docs \
	bench-placement bench-sim bench-images clean $(ALIASES)

help:  ## this list
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' Makefile

setup:  ## system packages (as root), .venv with a working luc, and the page's libraries; quick when all is there
	@scripts/setup-system.sh
	@scripts/setup-python.sh
	@scripts/setup-page.sh

image: setup  ## the mini guest image that demo and tests boot (as root); built again when its sources changed
	@[ "$$(id -u)" != 0 ] || $(BIN)/luc image build mini

demo: image  ## the main job on a lab of real VMs, with a printed account and demo-report.json
	@$(SCRIPT) scripts/suites.py demo

check: lint test-quick  ## lint and the quick tests, for everyday work

test: $(call builds,$(or $(SUITE),default))  ## tests of every part, with real guests; SUITE=name runs another suite
	@$(SCRIPT) scripts/suites.py $(or $(SUITE),default)

suites:  ## list the test suites
	@$(SCRIPT) scripts/suites.py

release-check: setup  ## run every suite that has not passed on this source (as root, hours); SUITE="a b": only these; JOBS=n: several at once
	@$(SCRIPT) scripts/release_check.py --jobs $(or $(JOBS),1) $(SUITE)

release-status: setup  ## show the results of the release check
	@$(SCRIPT) scripts/release_check.py --status $(SUITE)

release-record: setup  ## write the results of the release check to the page of tested platforms
	@$(BIN)/python scripts/release_check.py --publish
	@$(BIN)/python scripts/generate_docs.py

.SECONDEXPANSION:
$(ALIASES): $$(call builds,$$(patsubst test-%,%,$$@))
	@$(SCRIPT) scripts/suites.py $(@:test-%=%)

deb: setup  ## dist/luc_VERSION_amd64.deb, for servers with Debian 12 or 13
	@scripts/build-deb.sh

repository: $(if $(KEY),$(if $(PACKAGE),,deb))  ## add the package to an apt repository in FOLDER, signed with the gpg key KEY
	$(if $(KEY),,$(error name your gpg key: make repository KEY=you@example.org. See docs/how-to/upgrade.md))
	@python3 scripts/publish_repository.py --key "$(KEY)" --keep $(or $(KEEP),3) \
		$(or $(PACKAGE),dist/luc_*.deb) $(or $(FOLDER),dist/repository)

lint: setup  ## style, types and the import direction
	$(BIN)/ruff check
	$(BIN)/ruff format --check
	$(BIN)/mypy
	$(BIN)/lint-imports
	scripts/lint-page.sh

docs: setup  ## regenerate the reference, and build the searchable manual in build/site
	@$(BIN)/python scripts/generate_docs.py
	@$(BIN)/python scripts/generate_constraint_pages.py
	@$(BIN)/mkdocs build

bench-placement: setup  ## placement measured, with plots; LUC_DATA: folder of BtrPlace's cases; BENCH=quick: a part
	@$(BIN)/python -m benchmarks.placement $(BENCH)

bench-sim: image  ## simulator, schedulers and overlay measured; LUC_DATA: folder of traces; BENCH=PART...: some of it
	@$(BIN)/python -m benchmarks.sim $(BENCH)

bench-images: setup  ## the image store measured beside its peers, in TMPDIR; BENCH=PART...: some of it
	@$(BIN)/python -m benchmarks.images $(BENCH)

clean:  ## take labs down and remove what make made here (system packages, images and the apt repository stay)
	@scripts/clean.sh
