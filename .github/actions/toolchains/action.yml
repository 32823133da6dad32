name: Toolchains
description: Installs the languages and package managers that .ci/install requires.

runs:
  using: composite
  steps:
    - uses: mamba-org/setup-micromamba@v2
    - uses: actions/setup-python@v6
      with:
        python-version: "3.15"
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache: false
    - uses: actions/setup-node@v6
      with:
        node-version: "26"
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: "25"
    - name: Install Maven
      shell: bash
      env:
        VERSION: 3.10.3
      run: |
        curl --fail --silent --show-error \
          "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$VERSION/apache-maven-$VERSION-bin.tar.gz" |
          tar --extract --gzip --directory "$RUNNER_TEMP"
        echo "$RUNNER_TEMP/apache-maven-$VERSION/bin" >>"$GITHUB_PATH"
