    # Adds nodes, containers and settings. The words of `launch` can hold secrets, and go to no other process.
    local -a names
    if (( ! ${words[(Ie)launch]} )); then
        names=(${(f)"$(command weave completion zsh -- "${(@)words[1,CURRENT-1]}" "$PREFIX" 2> /dev/null)"})
    fi
    if [[ $names[1] == *= ]]; then
        compadd -S '' -a names && return
    elif (( $#names )); then
        compadd -a names && return
    fi
