
# Adds nodes, containers and settings. The words of `launch` can hold secrets, and go to no other process.
_weave_with_names() {
    local line=${COMP_LINE:0:COMP_POINT} words=()
    read -ra words <<< "$line"
    [[ $line != *[[:space:]] ]] || words+=("")
    COMPREPLY=()
    if [[ $line != *" launch "* ]]; then
        mapfile -t COMPREPLY < <("$1" completion bash -- "${words[@]}" 2> /dev/null)
    fi
    if [[ ${#COMPREPLY[@]} == 0 ]]; then
        _weave "$@"
    elif [[ ${COMPREPLY[0]} == *= ]]; then
        compopt -o nospace 2> /dev/null
    fi
}
complete -F _weave_with_names -o bashdefault -o default weave
